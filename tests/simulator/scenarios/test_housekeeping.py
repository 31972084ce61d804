"""The periodic work of ``NodeCore`` that reaches the catalog, in simulated time."""

from kvorum_proto.command_pb2 import AddUser, Submission
from kvorum_server.auth.tokens import Identity
from kvorum_server.config.options import Config
from kvorum_server.node.backup_times import FUTURE_SECONDS_MAX
from kvorum_server.types import CATALOG_GROUP
from tests.simulator.scenarios.process_cluster import quiet_cluster
from tests.simulator.world.scheduler import SECOND


def run_for(setup, seconds):
    setup.scheduler.run(until=setup.scheduler.now + seconds * SECOND)


def catalogs(setup):
    return [node.manager.directory.catalog for node in setup.cluster.nodes]


def catalog_node(setup, *, leads):
    nodes = setup.cluster.nodes
    return next(node for node in nodes if node.manager.replicas[CATALOG_GROUP].is_leader == leads)


def test_backup_time_of_follower_reaches_every_catalog():
    with quiet_cluster(nodes=3, config=Config()) as setup:
        run_for(setup, 4)
        node = catalog_node(setup, leads=False)
        node.wall_offset = 10 * FUTURE_SECONDS_MAX
        finished_at = node.clock() + node.wall_offset
        node.core.backups.note(1, finished_at)
        run_for(setup, 4)
        assert [catalog.backups for catalog in catalogs(setup)] == [{1: finished_at}] * 3


def test_token_used_at_follower_is_renewed_in_every_catalog():
    with quiet_cluster(nodes=3, config=Config()) as setup:
        run_for(setup, 4)
        leader = catalog_node(setup, leads=True).manager.replicas[CATALOG_GROUP]
        leader.upkeep.submit(Submission(add_user=AddUser(name="ann")))
        run_for(setup, 3)
        access = catalog_node(setup, leads=False).manager.access
        user = access.user("ann")
        token = access.issue(Identity(user.number, user.name), 60, is_renewable=True)
        renewed_end = access.log_time + Config().token_lifetime_ms
        access.used_tokens.add(token)
        run_for(setup, 4)
        for catalog in catalogs(setup):
            (end,) = catalog.accounts.token_ends.values()
            assert end >= renewed_end


def test_absence_counts_only_for_crashed_member():
    with quiet_cluster(nodes=3, config=Config()) as setup:
        run_for(setup, 4)
        observer, running, crashed = setup.cluster.nodes
        crashed.crash(power_loss=False)
        setup.cluster.links_changed()
        run_for(setup, 10)
        absences = observer.core.absences
        assert absences.silent_seconds(running.identity, observer.clock()) < 2
        assert absences.silent_seconds(crashed.identity, observer.clock()) > 5
