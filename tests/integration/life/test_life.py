"""Short parts of a cluster's life. ``python -m tests.integration.life`` runs whole seeds."""

import pytest

from tests.integration.life.life import live, order_of

SEED = 1
PART_LENGTH = 2
ORDER = order_of(SEED)
PARTS = [ORDER[first : first + PART_LENGTH] for first in range(0, len(ORDER), PART_LENGTH)]

pytestmark = pytest.mark.timeout(600)


async def test_restore_after_new_node_and_new_ca_keeps_application_correct(tmp_path):
    await live(tmp_path, SEED, ["add_node", "change_ca", "restore_backup"])


@pytest.mark.rotated
@pytest.mark.parametrize("procedures", PARTS, ids="-".join)
async def test_procedures_in_seeded_order_keep_application_correct(procedures, tmp_path):
    await live(tmp_path, SEED, procedures)
