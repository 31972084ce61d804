"""The directory of ``kvorum cluster create``, from which an administrator manages a cluster::

    ca.pem, ca.key             the CA
    NAME.pem, NAME.key         the certificate of a node or a user
    NAME.node                  the node file, for ``kvorum-server install``
    NAME.env                   a user's file of variables
    replaced/NAME-SERIAL.pem   an earlier certificate, which is kept so that it can be revoked

The node files are the only description of the cluster, and each node keeps a copy of its own. A
lost directory can therefore be rebuilt from the nodes.

Import this module lazily, because it requires ``cryptography``.
"""

import secrets
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from kvorum_cli import certificates, variables_file
from kvorum_cli.certificates import Certificate, Files, IssuedCertificate
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.new_file import replace_file
from kvorum_cli.settings import DAYS_DEFAULT, Settings, tls_paths
from kvorum_cli.signals import deferring_signals
from kvorum_proto.files.git_ignore import is_unused, make_ignored
from kvorum_proto.files.node_file import SUFFIX, NodeFile, NodeFileError, Options
from kvorum_proto.net.endpoints import is_literal, is_loopback, is_wildcard, split_address
from kvorum_proto.text.quoting import as_typed

ADMIN = "admin"
REPLACED = "replaced"


@dataclass(frozen=True, slots=True)
class NewNode:
    """A node that gets its first file. The constructor raises Stop if the node is invalid."""

    name: str
    address: str
    zone: str = ""

    def __post_init__(self) -> None:
        certificates.check_node_name(self.name)
        if self.name.lower() in (ADMIN, certificates.CA_NAME):
            raise Stop(Exit.USAGE, f"a node cannot be named {self.name!r}; choose another name")
        is_valid = split_address(self.address) and certificates.is_valid_host(self.host)
        if not is_valid or is_wildcard(self.address):
            raise Stop(
                Exit.USAGE,
                f"{self.address!r} is not an address at which others can reach {self.name}; give "
                "an IP address or a host name, such as 10.0.0.1:7400 or [fd00::1]:7400",
            )

    @property
    def host(self) -> str:
        return self.address.rpartition(":")[0].strip("[]")

    @property
    def options(self) -> Options:
        options: Options = {"listen": self.address}
        # On its own machine, a host name often resolves to a loopback address.
        if not is_literal(self.host) and not is_loopback(self.address):
            port = self.address.rpartition(":")[2]
            options = {"listen": f"0.0.0.0:{port}", "advertise": self.address}
        if self.zone:
            options["zone"] = self.zone
        return options | {"initial_admin": ADMIN}


class ClusterDirectory:
    """The files in `path`. Every method raises Stop on failure."""

    def __init__(self, path: Path, cluster: str, endpoints: str) -> None:
        self.path = path
        self.endpoints = endpoints
        self._cluster = cluster
        self._nodes: dict[str, NodeFile] = {}
        self.written: list[Path] = []
        """The node files and the files of variables that this object has written."""

    @classmethod
    def create(cls, path: Path, nodes: list[NewNode], fixed: Options) -> ClusterDirectory:
        """Write the files of a new cluster. `fixed` has the options that all `nodes` share."""
        directory = cls(path, secrets.token_hex(16), ",".join(node.address for node in nodes))
        initial_cluster = ",".join(f"{node.name}={node.address}" for node in nodes)
        try:
            if path.exists() and not is_unused(path):
                raise Stop(Exit.REFUSED, f"{path} is not empty; choose another directory")
            make_ignored(path, 0o700)
        except OSError as error:
            raise Stop(Exit.REFUSED, f"cannot create {path}: {error.strerror}") from None
        with deferring_signals():
            certificates.make_ca(path)
            directory._add_missing_admin(DAYS_DEFAULT)
            for node in nodes:
                certificates.make_node(path, node.name, [node.host])
                options = node.options | {"initial_cluster": initial_cluster} | fixed
                directory._write_node(node.name, options)
        return directory

    @classmethod
    def find(cls, path: Path) -> ClusterDirectory | None:
        """Read the node files in `path`. Return None if there are none."""
        try:
            files = {file: NodeFile.read(file) for file in sorted(path.glob(f"[!.]*{SUFFIX}"))}
        except NodeFileError as error:
            raise Stop(Exit.REFUSED, str(error)) from None
        if not files:
            return None
        newest = max(files.values(), key=lambda node: node.written)
        for file, node in files.items():
            if node.name != file.stem:
                raise Stop(Exit.REFUSED, f"{file} is the file of {node.name}; rename or delete it")
            if node.cluster != newest.cluster:
                raise Stop(
                    Exit.REFUSED,
                    f"{file} and {newest.name}{SUFFIX} belong to different clusters; move one away",
                )
        directory = cls(path, newest.cluster, newest.endpoints)
        directory._nodes = {node.name: node for node in files.values()}
        return directory

    @classmethod
    def open(cls, path: Path) -> ClusterDirectory:
        """Like `find`, but require node files, and a CA that can sign."""
        directory = cls.find(path)
        if directory is None:
            raise Stop(
                Exit.NOT_FOUND,
                f"{path} has no files NAME{SUFFIX}; give the directory of 'kvorum cluster create'",
            )
        certificates.check_authority(path)
        return directory

    @property
    def admin_variables(self) -> Path:
        return variables_file.path_of(Files(self.path, ADMIN))

    def node_file(self, name: str) -> Path:
        return self.path / f"{name}{SUFFIX}"

    def check_connection(self, chosen: Settings) -> None:
        """Raise Stop unless the command trusts this CA, and so connects to this cluster."""
        own = certificates.read_certificates(Files(self.path, ADMIN).ca)
        used = tls_paths(chosen)["tls_ca"]
        if not used or set(own).isdisjoint(certificates.read_certificates(Path(used))):
            raise Stop(
                Exit.REFUSED,
                f"this command does not use the CA in {self.path}, so it could change another "
                f"cluster; first run '. {as_typed(self.admin_variables.absolute())}'",
            )

    def check_name_is_free(self, node: NewNode) -> None:
        file = Files(self.path, node.name).certificate
        found = certificates.certificate_in(file)
        if found is not None and (found.kind, found.name) != ("node", node.name):
            raise Stop(
                Exit.REFUSED,
                f"{file} is the certificate of the {found.kind} {found.name}; choose another name",
            )

    def add(self, node: NewNode, peers: list[str], endpoints: list[str]) -> None:
        """Write the file of `node`, and update the other files.

        `peers` are the addresses through which a node can join. From now on, no file can create a
        cluster.
        """
        hosts = certificates.hosts_in(Files(self.path, node.name).certificate)
        options = {name: file.options for name, file in self._nodes.items()}
        options[node.name] = node.options
        with deferring_signals():
            # A node at its old address keeps its further hosts, such as that of a load balancer.
            self._issue_node(node.name, hosts if node.host in hosts else (node.host,), DAYS_DEFAULT)
            self._change_endpoints(",".join(endpoints))
            for name, before in options.items():
                self._write_node(name, _joining(before, peers))

    def renew(self, days: int) -> list[IssuedCertificate]:
        """Replace every certificate except the CA's, and rewrite the node files."""
        hosts: dict[str, tuple[str, ...]] = {}
        users: list[str] = []
        for name, node in self._nodes.items():
            hosts[name] = Certificate.parse(node.certificate, self.node_file(name)).hosts
        for file in sorted(self.path.glob("*.pem")):
            found = certificates.certificate_in(file)
            if found is None or found.kind not in ("node", "user"):
                continue
            if certificates.stem_of(found.name) != file.stem:
                continue  # a copy under another name
            if found.kind == "node":
                hosts[found.name] = found.hosts
            else:
                users.append(found.name)
        has_grown = any("join" in node.options for node in self._nodes.values())
        with deferring_signals():
            issued = [self._issue_node(name, hosts[name], days) for name in hosts]
            issued += [self._issue_user(name, days) for name in users]
            issued += self._add_missing_admin(days)
            for name, node in list(self._nodes.items()):
                options = node.options
                if has_grown and "join" not in options:  # an old copy, recovered from the node
                    options = _joining(options, self.endpoints.split(","))
                self._write_node(name, options)
        return issued

    def _add_missing_admin(self, days: int) -> list[IssuedCertificate]:
        files = Files(self.path, ADMIN)
        if not self.admin_variables.exists():
            self.written.append(variables_file.write(files, self.endpoints))
        return [] if files.certificate.exists() else [self._issue_user(ADMIN, days)]

    def _issue_node(self, name: str, hosts: tuple[str, ...], days: int) -> IssuedCertificate:
        self._keep_replaced(name)
        return certificates.make_node(self.path, name, hosts, days=days, force=True)

    def _issue_user(self, name: str, days: int) -> IssuedCertificate:
        self._keep_replaced(certificates.stem_of(name))
        return certificates.make_user(self.path, name, days=days, force=True)

    def _keep_replaced(self, stem: str) -> None:
        file = Files(self.path, stem).certificate
        if found := certificates.certificate_in(file):
            copy = self.path / REPLACED / f"{stem}-{found.serial}.pem"
            replace_file(copy, certificates.chain_text(file).encode())

    def _change_endpoints(self, endpoints: str) -> None:
        for file in sorted(self.path.glob(f"*{variables_file.SUFFIX}")):
            if variables_file.change_endpoints(file, self.endpoints, endpoints):
                self.written.append(file)
        self.endpoints = endpoints

    def _write_node(self, name: str, options: Options) -> None:
        earlier = [node.written + timedelta(microseconds=1) for node in self._nodes.values()]
        files = Files(self.path, name)
        node = NodeFile(
            cluster=self._cluster,
            written=max([datetime.now(UTC), *earlier]),
            name=name,
            endpoints=self.endpoints,
            options=options,
            ca=certificates.chain_text(files.ca),
            certificate=certificates.chain_text(files.certificate),
            key=certificates.key_text(files.key),
        )
        replace_file(self.node_file(name), node.encode())
        self._nodes[name] = node
        self.written.append(self.node_file(name))


def valid_replaced(file: Path, name: str) -> list[Path]:
    """Return the unexpired certificates of `name` that the one in `file` has replaced."""
    return [
        copy
        for copy in sorted((file.parent / REPLACED).glob("*.pem"))
        if (found := certificates.certificate_in(copy))
        and found.name == name
        and found.ends > datetime.now(UTC)
    ]


def _joining(options: Options, peers: list[str]) -> Options:
    own = options.get("advertise") or options["listen"]
    kept = {name: value for name, value in options.items() if name != "initial_cluster"}
    return kept | {"join": ",".join(peer for peer in peers if peer != own)}
