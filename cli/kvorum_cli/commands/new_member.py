"""How the node of ``kvorum member add`` or ``replace`` is set up: by a node file, or by hand."""

import sys
from pathlib import Path

import click

from kvorum import Membership
from kvorum_cli.commands.cert import require_cryptography
from kvorum_cli.commands.cluster_files import install_hint
from kvorum_cli.settings import settings, tls_paths
from kvorum_cli.views.output import json_text, write_json, write_line, write_note, write_stderr
from kvorum_proto.net.endpoints import is_loopback
from kvorum_proto.text.quoting import as_typed

CONFIG_DIRECTORY = "/etc/kvorum"
"""The directory of a node's files under the systemd unit."""


class NodeFileSetup:
    """Writes the new node's file. The constructor checks the cluster's directory."""

    def __init__(self, directory: Path, zone: str | None) -> None:
        require_cryptography()
        from kvorum_cli.cluster_directory import ClusterDirectory

        self._cluster = ClusterDirectory.open(directory)
        self._cluster.check_connection(settings())
        self._zone = zone

    def prepare(self, name: str, address: str, before: Membership) -> None:
        """Raise an error if the node cannot get a file, before the cluster is changed."""
        from kvorum_cli.cluster_directory import NewNode

        zones = {member.address: member.zone for member in before.members}
        zone = self._zone or zones.get(address, "")
        if not zone and all(zones.values()):
            names = ", ".join(sorted(set(zones.values())))
            raise click.UsageError(f"the members are in the zones {names}; give --zone for {name}")
        self._node = NewNode(name, address, zone)
        self._cluster.check_name_is_free(self._node)

    def complete(self, after: Membership, fields: dict[str, object]) -> None:
        node = self._node
        members = [member for member in after.members if not member.leaving]
        replaced = {newcomer.replaces for newcomer in after.expected}
        staying = [member for member in members if member.name not in replaced]
        newcomers = [newcomer.address for newcomer in after.expected]
        self._cluster.add(
            node,
            peers=list(dict.fromkeys([member.address for member in members] + newcomers)),
            endpoints=[member.address for member in staying] + newcomers,
        )
        file = self._cluster.node_file(node.name)
        others = [str(path) for path in self._cluster.written if path != file]
        lines = [f"{node.name} may join; {install_hint(file, node.address)}"]
        if others:
            lines.append(f"also wrote {', '.join(others)}, with the new addresses")
        _print({**fields, "file": str(file), "updated": others}, "\n".join(lines))


class ManualSetup:
    """Prints the new node's options."""

    def prepare(self, name: str, address: str, before: Membership) -> None:
        self._name, self._address = name, address

    def complete(self, after: Membership, fields: dict[str, object]) -> None:
        name, address = self._name, self._address
        members = [node for node in after.members if not node.leaving and node.name != name]
        join = ",".join(node.address for node in members)
        command = (
            f"kvorum-server --name {as_typed(name)} --listen {as_typed(address)} "
            f"--join {as_typed(join)}"
        )
        config: dict[str, str | bool] = {"name": name, "listen": address, "join": join}
        if any(tls_paths(settings()).values()):
            files = f"--tls-certificate {as_typed(name)}.pem --tls-key {as_typed(name)}.key"
            command += f" {files} --tls-ca ca.pem"
            config["tls_certificate"] = f"{CONFIG_DIRECTORY}/{name}.pem"
            config["tls_key"] = f"{CONFIG_DIRECTORY}/{name}.key"
            config["tls_ca"] = f"{CONFIG_DIRECTORY}/ca.pem"
        elif not is_loopback(address):  # the cluster has no TLS, so the new node cannot require it
            command += " --insecure"
            config["insecure"] = True
        _print(
            {**fields, "start": command, "config": config},
            f"{name} may join; start it with an empty --data directory:\n  {command}",
        )
        if not settings().json:  # on standard error, because scripts read the command above
            write_note(
                f"under systemd, set these options in {CONFIG_DIRECTORY}/kvorum.toml instead:"
            )
            for option, value in config.items():
                write_stderr(f"  {option} = {json_text(value)}\n")


def setup_for(directory: Path | None, zone: str | None) -> NodeFileSetup | ManualSetup:
    if directory is not None:
        return NodeFileSetup(directory, zone)
    if zone is not None:
        raise click.UsageError("--zone requires --directory; otherwise set the node's option zone")
    return ManualSetup()


def _print(fields: dict[str, object], text: str) -> None:
    if settings().json:
        write_json(fields)
    else:
        write_line(text)
    sys.stdout.flush()  # a script may need the output before a wait can end
