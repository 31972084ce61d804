"""The systemd procedures of deploy.md and backup.md, typed word for word on several hosts."""

import json
import re
import shutil
import textwrap
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvorum_cli.exits import Exit
from tests.chaos.permission import need_namespaces
from tests.deploy.hosts import hosts
from tests.deploy.tools import need
from tests.integration.life.manual import substitute
from tests.kit.docs import ROOT

pytestmark = pytest.mark.timeout(900)

CONFIG = "etc/kvorum/kvorum.toml"
SERVICE = Path(__file__).with_name("guide_service.py")


def blocks(heading, page="deploy.md"):
    """Return the commands of each console block of a section, with their prompts."""
    text = (ROOT / "docs/operate" / page).read_text()
    section = re.search(rf"^##+ {heading}\n(.*?)(?=^##|\Z)", text, re.DOTALL | re.MULTILINE)[1]
    found = re.findall(r"```console\n(.*?)^ *```", section, re.DOTALL | re.MULTILINE)
    return [textwrap.dedent(block).splitlines() for block in found]


def type_in(host, commands):
    """Run `commands` on `host`, and return the output of the last one."""
    return [host.sh(command[2:]) for command in commands][-1]


def for_node(number, commands):
    """Return the `commands` of the manual for the node with `number` instead of their own."""
    own = re.search(r"\bn(\d)\.node", "\n".join(commands))[1]
    examples = {f"n{own}": f"n{number}", f"10.0.0.{own}": f"10.0.0.{number}"}
    return substitute("\n".join(commands), examples).splitlines()


def until(host, condition):
    host.sh(f"timeout 120 bash -c 'until {condition}; do sleep 0.5; done'")


def wipe(node):
    """Kill the node, and delete its data."""
    node.sh(f"kill -KILL {node.node_process}")
    until(node, "! systemctl is-active kvorum")
    node.sh("rm -r /var/lib/kvorum/data")


def serial_in(admin, file):
    shown = json.loads(admin.sh(f"kvorum cert show {file} --output json"))
    return shown["certificates"][0]["serial"]


@contextmanager
def running_service(host):
    """Run a service for the duration of the block, and check that it has met no error."""
    shutil.copy(SERVICE, host.files / "root")
    with host.start(f". /etc/billing/billing.env && exec python3.14 {SERVICE.name}") as service:
        try:
            assert service.stdout.readline() == "started\n", service.communicate()[0]
            yield
            output, _ = service.communicate(timeout=120)
        finally:
            service.kill()
    assert service.returncode == 0, output
    assert int(output.split()[-1]) > 100


def connect_service(admin):
    (commands,) = blocks("Connect a service")
    type_in(admin, commands)


def restore(admin, first, others):
    """Follow the steps of backup.md, and check that only the later write is lost."""
    admin.sh("kvorum put billing/state saved && kvorum backup save nightly.kvb --force")
    admin.sh("kvorum put billing/state lost")
    check, stop, (copy, load), reset, start, verify = blocks("Restore", "backup.md")
    type_in(admin, check)
    for node in (first, *others):
        type_in(node, stop)
    if admin is not first:
        type_in(admin, [copy])
    type_in(first, [load])
    for node in others:
        type_in(node, reset)
    for node in (first, *others):
        type_in(node, start)
    type_in(admin, verify)
    assert admin.sh("kvorum get billing/state") == "saved\n"


@pytest.fixture
def network(tmp_path):
    need_namespaces()
    need("setpriv", "systemd-sysusers", "systemd-tmpfiles")
    with hosts(tmp_path) as made:
        yield made


def test_one_node_grows_to_three_under_load_and_survives_each_procedure(network):
    n1, n2, n3, n4 = (network.add(f"10.0.0.{number}") for number in (1, 2, 3, 4))
    service = network.add_client("10.0.0.9")
    shutil.copy(network.wheel, n1.files / "root")

    (start,) = blocks("One machine")
    assert len(start) <= 8
    # With one partition, each new node would get a replica without the last step of the growth.
    type_in(n1, [*start[:2], f"{start[2]} --partitions 4"])
    # After a failed installation, a later start by systemd must not keep `initial_cluster`.
    n1.sh("ip address delete 10.0.0.1/24 dev eth0")
    assert "cannot listen" in n1.sh(start[3][2:], code=1)
    assert "initial_cluster" not in (n1.files / CONFIG).read_text()
    n1.sh("ip address add 10.0.0.1/24 dev eth0")
    type_in(n1, start[3:])
    assert "none of your roles" in n1.sh("/opt/kvorum/bin/kvorum put other/key value", Exit.REFUSED)
    n1.sh("export PATH=$PATH:/opt/kvorum/bin && cp prod/n1.node first.node")
    connect_service(n1)

    with running_service(service):
        add, (replicas, doctor) = blocks("Grow to three nodes")
        assert len(add) <= 6
        assert "n2 serves at 10.0.0.2:7400" in type_in(n1, add)
        type_in(n1, [*for_node(3, add), replicas])
        report = n1.sh(doctor[2:], Exit.UNHEALTHY)  # there is no backup yet
        assert "the cluster tolerates 1 more node failure" in report
        connect_service(n1)
        assert "10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400" in service.sh("cat /etc/billing/*.env")

        # n1 has not received a new file since it was the only node.
        wipe(n1)
        assert "member replace n1" in n1.sh("kvorum-server install first.node", code=1)
        assert "awaits its peers" in n1.sh("kvorum-server install prod/n1.node")
        assert "installed one" in n1.sh("kvorum-server install first.node", code=1)
        rejoin, replace, forget = blocks("Replace a node")
        type_in(n1, rejoin)
        until(n1, "kvorum doctor | grep tolerates")

        type_in(n1, [*replace, *for_node(4, add[2:])])
        until(n1, "! kvorum member list | grep -w n2")
        until(n2, "! systemctl is-active kvorum")
        type_in(n1, forget)

        nodes = {1: n1, 3: n3, 4: n4}
        processes = [node.node_process for node in nodes.values()]
        n3.sh(f"echo 'log_level = \"warning\"  # too noisy' >> /{CONFIG}")
        renew, install = blocks("Renew the certificates")
        type_in(n1, renew)
        for number in nodes:
            type_in(n1, for_node(number, install))
            until(n1, f"kvorum status --output json | grep {serial_in(n1, f'prod/n{number}.pem')}")
        connect_service(n1)
        assert [node.node_process for node in nodes.values()] == processes
        assert "# too noisy" in (n3.files / CONFIG).read_text()

    restore(n1, n1, [n3, n4])
    until(n1, "kvorum doctor | grep tolerates")
    assert service.sh(". /etc/billing/billing.env && kvorum get billing/greeting") == "hello\n"


@pytest.mark.rotated
def test_three_nodes_start_in_turn_and_get_a_new_ca(network):
    nodes = {number: network.add(f"10.0.0.{number}") for number in (1, 2, 3)}
    admin, service = network.add_client("10.0.0.8"), network.add_client("10.0.0.9")
    shutil.copy(network.wheel, admin.files / "root")

    create, install, first_write = blocks("Three machines")
    (connect,) = blocks("Connect a service")
    # The installation of the command line is one more.
    assert len([*create, *install * 3, *first_write, *connect]) + 1 <= 20
    type_in(admin, create)
    reports = [type_in(admin, for_node(number, install)) for number in nodes]
    assert ["awaits its peers" in report for report in reports] == [True, True, False]
    type_in(admin, first_write)
    connect_service(admin)
    assert type_in(admin, install[-1:]) == "n1 serves at 10.0.0.1:7400\n"

    nodes[1].sh("/opt/kvorum/bin/kvorum-server install n1.node --root image")
    assert (nodes[1].files / "root/image" / CONFIG).exists()
    hidden = "cp -a /opt/kvorum venv && venv/bin/python -m kvorum_server install n1.node"
    assert "cannot read /root" in nodes[1].sh(hidden, code=1)

    (backup_user,) = blocks("Continuous backup")
    type_in(admin, backup_user)
    as_user = "setpriv --reuid kvorum --regid kvorum --clear-groups /opt/kvorum/bin/kvorum"
    nodes[1].sh(f". /etc/kvorum/client.env && {as_user} backup save /var/backups/kvorum/one.kvb")
    restore(admin, nodes[1], [nodes[2], nodes[3]])

    with running_service(service):
        (save,) = blocks("Back up the directory")
        type_in(admin, save)
        admin.sh("mv prod lost")
        (make, fetch), issue = blocks("Replace a lost CA")
        type_in(admin, [make, *(for_node(number, [fetch])[0] for number in nodes), *issue])
        _, update = blocks("Renew the certificates")
        for number in nodes:
            assert f"n{number} serves" in type_in(admin, for_node(number, update))
        admin.sh("scp prod/ca.pem prod/billing.pem prod/billing.key 10.0.0.9:/etc/billing")
        for node in nodes.values():
            node.sh("systemctl restart kvorum")
            until(admin, ". prod/admin.env; kvorum doctor | grep tolerates")

    old = "--tls-certificate lost/admin.pem --tls-key lost/admin.key"
    assert "not trusted" in admin.sh(f"kvorum {old} get billing/state", Exit.UNAVAILABLE)
