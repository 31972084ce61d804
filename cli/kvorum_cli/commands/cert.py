"""``kvorum cert``: issue, inspect and revoke TLS certificates without OpenSSL.

Each issuing command also prints the next step. The files are written by
``kvorum_cli/certificates.py``.
"""

import importlib.util
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvorum_cli.calls import call
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.settings import (
    CA_DAYS_DEFAULT,
    CERTIFICATES_DEFAULT,
    DAYS_DEFAULT,
    Command,
    CommandGroup,
    Number,
    UserPath,
    settings,
    show_help_without_subcommand,
    tls_paths,
)
from kvorum_cli.views.output import (
    counted,
    escape,
    write_json,
    write_line,
    write_note,
    write_stderr,
)
from kvorum_proto.files.node_file import SUFFIX as NODE_FILE_SUFFIX
from kvorum_proto.net.certificate_names import parse_serial
from kvorum_proto.runtime.extras import install_command
from kvorum_proto.text.quoting import as_typed

if TYPE_CHECKING:
    from kvorum_cli.certificates import Certificate, IssuedCertificate

DAYS_MAX = 36_500

Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]


@click.group(cls=CommandGroup)
@click.pass_context
def cert(context: click.Context) -> None:
    """Create the cluster's CA first, then a certificate for each node and each user."""
    show_help_without_subcommand(context)


def _options(days: int) -> Decorator:
    """Return a decorator that adds the issuing options. `days` is the default of ``--days``."""

    def add(function: Callable[..., Any]) -> Callable[..., Any]:
        for option in (
            click.option("--force", is_flag=True, help="Overwrite existing files."),
            click.option(
                "--days",
                type=Number(1, DAYS_MAX),
                default=days,
                metavar="N",
                help=f"Validity period in days. [{days}]",
            ),
            click.option(
                "--directory",
                type=UserPath(file_okay=False, path_type=Path),
                default=CERTIFICATES_DEFAULT,
                metavar="DIRECTORY",
                help=f"Directory of the CA and its certificates. [{CERTIFICATES_DEFAULT}]",
            ),
        ):
            function = option(function)
        return function

    return add


@cert.command(
    cls=Command,
    examples="""
    kvorum cert ca
    kvorum cert ca --directory ~/kvorum-certs
    """,
)
@_options(CA_DAYS_DEFAULT)
def ca(directory: Path, days: int, force: bool) -> None:
    """Create the CA of a cluster.

    Distribute ca.pem to all nodes and clients. ca.key can issue a certificate for any node or user,
    so keep it only on the machine where you issue certificates.

    To use your own CA instead, save its key as ca.key, and its certificate as ca.pem, followed by
    the chain up to its root. Distribute only your CA's certificate, because the root would also
    admit certificates from other CAs.
    """
    require_cryptography()
    from kvorum_cli.certificates import make_ca

    made = make_ca(directory, days=days, force=force)
    if settings().json:
        write_json(json_issued(made))
        return
    option = (
        "" if directory == Path(CERTIFICATES_DEFAULT) else f" --directory {as_typed(directory)}"
    )
    write_line(f"{made.files.certificate}: {describe_certificate(made.certificate)}")
    write_line(f"{made.files.key}: signs certificates; keep it secret, no node needs it")
    write_line(f"next, for each node: kvorum cert node NAME --host HOST{option}")


@cert.command(
    cls=Command,
    examples="""
    kvorum cert node n1 --host db1.example.org --host 10.0.0.7
    kvorum cert node n1 --force             # a new one for the same hosts, before it expires
    """,
)
@click.argument("name")
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST",
    help="Host name or address that clients use for the node; may be repeated.",
)
@_options(DAYS_DEFAULT)
def node(name: str, hosts: tuple[str, ...], directory: Path, days: int, force: bool) -> None:
    """Create a node certificate.

    NAME must match the node's --name. The certificate is also valid for localhost, 127.0.0.1 and
    ::1, so that operators can connect locally. It never expires later than the CA.
    """
    require_cryptography()
    from kvorum_cli.certificates import LOCAL_HOSTS, make_node

    made = make_node(directory, name, hosts, days=days, force=force)
    print_issued(made, days)
    if settings().json:
        return
    if made.certificate.hosts == LOCAL_HOSTS:
        write_note("without --host, only clients on the node's machine can verify the certificate")
    files = made.files
    if (directory / f"{name}{NODE_FILE_SUFFIX}").exists():
        write_line(f"next, update the node's file: kvorum cluster renew {as_typed(directory)}")
        return
    write_line(f"copy {files.ca.name}, {files.certificate.name} and {files.key.name} to the node:")
    write_line(
        f"  kvorum-server --tls-ca {files.ca.name} --tls-certificate "
        f"{as_typed(files.certificate.name)} --tls-key {as_typed(files.key.name)} ..."
    )


@cert.command(
    cls=Command,
    examples="""
    kvorum cert client ann
    kvorum cert client backup --days 90
    kvorum cert client ann --browser                         # for the dashboard
    """,
)
@click.argument("name")
@click.option("--browser", is_flag=True, help="Also create NAME.p12, for import into a browser.")
@_options(DAYS_DEFAULT)
def client(name: str, browser: bool, directory: Path, days: int, force: bool) -> None:
    """Create a client certificate for a user.

    The cluster authenticates a client that presents it as the user NAME. To open the dashboard,
    import NAME.p12 into the browser with the printed password, and ca.pem as an authority.
    """
    require_cryptography()
    from kvorum_cli.certificates import make_browser_file, make_user
    from kvorum_cli.variables_file import tls_variables

    made = make_user(directory, name, days=days, force=force)
    print_issued(made, days, make_browser_file(made.files) if browser else "")
    if not settings().json:
        write_line("use it in a shell:")
        for variable, path in tls_variables(made.files).items():
            write_line(f"  export {variable}={as_typed(path)}")


@cert.command(
    cls=Command,
    examples="""
    kvorum cert show kvorum-certs/n1.pem
    kvorum cert show /etc/kvorum/ca.pem --output json
    """,
)
@click.argument("file", type=UserPath(dir_okay=False, allow_dash=True, path_type=Path))
def show(file: Path) -> None:
    """Show the certificates in FILE.

    Prints the subject, validity period, hosts and issuer of each one. FILE may be '-'.
    """
    require_cryptography()
    from kvorum_cli.certificates import Certificate, read_certificates

    found = [Certificate.of(certificate) for certificate in read_certificates(file)]
    if settings().json:
        write_json({"certificates": [_json_certificate(certificate) for certificate in found]})
        return
    for certificate in found:
        write_line(f"{describe_certificate(certificate)}; serial {certificate.serial}")


@cert.command(
    cls=Command,
    examples="""
    kvorum cert revoke kvorum-certs/dan.pem
    kvorum cert revoke --serial 4F1C09A2
    kvorum cert revoke --serial 4F1C09A2 --undo
    """,
)
@click.argument(
    "file", required=False, type=UserPath(dir_okay=False, allow_dash=True, path_type=Path)
)
@click.option("--serial", metavar="HEX", help="The serial number, if you do not have the file.")
@click.option("--undo", is_flag=True, help="Accept the certificate again.")
def revoke(file: Path | None, serial: str | None, undo: bool) -> None:
    """Revoke the certificate in FILE.

    Every node closes the certificate's connections within two seconds and rejects new ones. Other
    certificates of the same user stay valid.
    """
    number, name = _to_revoke(file, serial)

    if not undo:
        _check_not_own(number)
    call(lambda client: client.revoke_certificate(number, name=name, undo=undo))
    if settings().json:
        write_json({"serial": number, "revoked": not undo})
    else:
        write_stderr(f"certificate {number} {'is accepted again' if undo else 'revoked'}\n")
    if file is not None and not undo:
        from kvorum_cli.cluster_directory import valid_replaced

        for copy in valid_replaced(file, name):
            write_note(f"an earlier one is still valid; run 'kvorum cert revoke {as_typed(copy)}'")


def _to_revoke(file: Path | None, serial: str | None) -> tuple[str, str]:
    """Return the serial number and the name, which is empty if only `serial` is given."""
    if file is None and serial is not None:
        try:
            return parse_serial(serial), ""
        except ValueError as error:
            raise click.UsageError(str(error)) from None
    if file is None or serial is not None:
        raise click.UsageError("give either FILE or --serial")
    require_cryptography()
    from kvorum_cli.certificates import Certificate, read_certificates

    found = Certificate.of(read_certificates(file)[0])
    if found.kind == "ca":
        raise Stop(Exit.REFUSED, f"{file} is a CA, which cannot be revoked: remove it from tls_ca")
    return found.serial, found.name


def _check_not_own(serial: str) -> None:
    path = tls_paths(settings())["tls_certificate"]
    if path and importlib.util.find_spec("cryptography") is not None:
        from kvorum_cli.certificates import Certificate, read_certificates

        if Certificate.of(read_certificates(Path(path))[0]).serial == serial:
            raise Stop(
                Exit.REFUSED,
                f"this command connects with the certificate {serial}, so revoking it could lock "
                "you out: connect with another certificate",
            )


@cert.command(
    cls=Command,
    examples="""
    kvorum cert revoked
    kvorum cert revoked --output json
    """,
)
def revoked() -> None:
    """List the revoked certificates."""
    found = call(lambda client: client.accounts()).revoked_certificates
    if settings().json:
        write_json(
            {
                "certificates": [
                    {"serial": certificate.serial, "name": certificate.name}
                    for certificate in found
                ]
            }
        )
        return
    for certificate in found:
        write_line(f"{certificate.serial}  {escape(certificate.name.encode())}".rstrip())


def describe_certificate(certificate: Certificate) -> str:
    from kvorum_cli.certificates import day

    now = datetime.now(UTC)
    kind = {"ca": "CA", "other": "no common name"}.get(certificate.kind, certificate.kind)
    description = f"{kind} {certificate.name}".strip()
    if certificate.ends <= now:
        validity = f"expired on {day(certificate.ends)}"
    elif certificate.begins > now:
        validity = f"valid from {day(certificate.begins)} to {day(certificate.ends)}"
    else:
        days = round((certificate.ends - now) / timedelta(days=1))
        validity = f"valid until {day(certificate.ends)} ({counted(days, 'day')})"
    hosts = f", for {', '.join(certificate.hosts)}" if certificate.hosts else ""
    signature = (
        "" if certificate.issuer == certificate.name else f"; signed by {certificate.issuer}"
    )
    return f"{description}, {validity}{hosts}{signature}"


def print_issued(made: IssuedCertificate, days: int, password: str = "") -> None:
    """Describe a new certificate. `password` protects its optional PKCS #12 file."""
    files = made.files
    if settings().json:
        browser = {"browser": str(files.browser), "browser_password": password} if password else {}
        write_json({**json_issued(made), **browser})
    else:
        write_line(f"{files.certificate}: {describe_certificate(made.certificate)}")
    if password and not settings().json:
        write_line(f"{files.browser}: import it into a browser with the password {password}")
        write_line(f"{files.ca}: import it there as well, as an authority for websites")
    if made.replaced is not None and made.replaced.ends > datetime.now(UTC):
        write_note(
            "the replaced certificate stays valid; if its key is lost, run "
            f"'kvorum cert revoke --serial {made.replaced.serial}'"
        )
    note_early_expiry(made, days)


def note_early_expiry(made: IssuedCertificate, days: int) -> None:
    # A certificate that expires earlier than requested was limited by the expiry of its CA. The
    # margin of one day covers the time since the certificate was issued.
    if made.certificate.ends < datetime.now(UTC) + timedelta(days=days - 1):
        write_note(f"the certificate expires with {made.files.ca}: create a new CA before then")


def json_issued(made: IssuedCertificate) -> dict[str, object]:
    files = made.files
    return {
        **_json_certificate(made.certificate),
        "certificate": str(files.certificate),
        "key": str(files.key),
        "ca": str(files.ca),
    }


def _json_certificate(certificate: Certificate) -> dict[str, object]:
    return {
        "kind": certificate.kind,
        "name": certificate.name,
        "hosts": certificate.hosts,
        "issuer": certificate.issuer,
        "begins": certificate.begins.isoformat(),
        "ends": certificate.ends.isoformat(),
        "serial": certificate.serial,
    }


def require_cryptography() -> None:
    if importlib.util.find_spec("cryptography") is None:
        raise Stop(Exit.REFUSED, f"this command needs the extra 'cert': {install_command('cert')}")
