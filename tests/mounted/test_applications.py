"""Short forms of three runs of `make test-apps`: one round each, on a machine that is not kept busy."""

import pytest

from tests.apps.catalog import APPLICATIONS
from tests.apps.run import HAND_OVER, first_round, run
from tests.mounted.nemesis.plan import LEADER, Fault, Kind, Round

ROUNDS = {
    "postgresql-bystander": first_round(APPLICATIONS["postgresql-bystander"]),
    "dovecot-maildir": HAND_OVER,
    "sqlite": Round(0, (Fault(Kind.REBOOT, LEADER, 0.0, 0.0),), unfences=False),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ROUNDS)
def test_an_application_survives_a_leader_change(name: str):
    summary = run(name, 0, [ROUNDS[name]], [])
    assert not summary.violations, str(summary)
    assert summary.counts["fsck"]
