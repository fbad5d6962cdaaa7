"""The planted bugs of the chaos harness."""

import pytest
from chaos.plants import BUGS
from planted.plant import planted


@pytest.mark.parametrize("plant", [bug.plant for bug in BUGS], ids=lambda plant: plant.name)
def test_every_planted_bug_still_fits_the_code(plant):
    function = plant.changes[0].where
    function = getattr(function, "fget", function)
    healthy = function.__code__

    with planted(plant):
        assert function.__code__ != healthy
