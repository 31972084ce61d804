"""Run procedures on one cluster, and check the cluster after each."""

import random
from collections.abc import Sequence
from pathlib import Path

from tests.integration.life import certificates, deployment, membership, recoveries, restores
from tests.integration.life.site import Site

PROCEDURES = {
    procedure.__name__: procedure
    for procedure in (
        membership.add_node,
        membership.remove_node,
        membership.grow_to_five,
        membership.replace_node,
        membership.replace_disk,
        membership.abandon_replacement,
        certificates.renew_certificate,
        certificates.revoke_certificate,
        certificates.change_ca,
        deployment.roll_back_and_upgrade,
        restores.restore_backup,
        restores.restore_to_time,
        restores.change_partitions,
        recoveries.recover_quorum,
        recoveries.recover_without_logs,
        recoveries.return_to_snapshots,
    )
}


def order_of(seed: int) -> list[str]:
    """Return the names of all procedures in the order of `seed`."""
    return random.Random(seed).sample(list(PROCEDURES), len(PROCEDURES))


async def live(directory: Path, seed: int, procedures: Sequence[str]) -> None:
    """Deploy a cluster in `directory` and run `procedures`. `seed` selects the affected nodes."""
    site = Site(directory, random.Random(seed))
    done = ["deploy"]
    try:
        await deployment.deploy(site)
        for name in procedures:
            done.append(name)
            site.log(f"--- {name}")
            await PROCEDURES[name](site)
            await site.healthy()
            await site.restart_nodes()
            await site.application.check()
            await site.check_doctor()
        await deployment.finish_upgrade(site)
        await site.application.stop()
        await site.sh("kvorum verify")
    except Exception as error:
        error.add_note(f"seed {seed} failed in the last of: {' '.join(done)}")
        raise
    finally:
        await site.end()
