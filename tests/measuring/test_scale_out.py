"""The CPU quotas and the table of the scale-out benchmark."""

from pathlib import Path

import pytest
from scale_out import BUSY, COST, LOADS, RATE, Subject, row_of
from stores.cgroups import CpuQuotas, hierarchy, set_quota

from rewind.bench.fleet import BenchError

V2 = "cgroup2 /sys/fs/cgroup/unified cgroup2 rw 0 0\n"
V1 = "cgroup /sys/fs/cgroup/cpuset cgroup rw,cpuset 0 0\ncgroup /sys/fs/cgroup/cpu cgroup rw,cpu,cpuacct 0 0\n"


def test_version_1_is_used_where_it_has_the_cpu_controller() -> None:
    assert hierarchy(V2 + V1, "cpu") == Path("/sys/fs/cgroup/cpu")
    assert hierarchy(V2, "cpu") == Path("/sys/fs/cgroup/unified")
    with pytest.raises(BenchError, match="no cgroup"):
        hierarchy("proc /proc proc rw 0 0\n", "cpu")


@pytest.mark.parametrize(
    ("file", "limited", "lifted"), [("cpu.max", "2500 10000", "max 10000"), ("cpu.cfs_quota_us", "2500", "-1")]
)
def test_a_quota_is_set_and_lifted_in_either_version(tmp_path: Path, file: str, limited: str, lifted: str) -> None:
    (tmp_path / file).touch()

    set_quota(tmp_path, 0.25)
    assert (tmp_path / file).read_text() == limited
    set_quota(tmp_path, None)
    assert (tmp_path / file).read_text() == lifted


def test_the_controllers_of_a_parent_are_left_alone(tmp_path: Path) -> None:
    (tmp_path / "cgroup.subtree_control").write_text("cpuset memory")

    with pytest.raises(BenchError, match="no CPU quotas"), CpuQuotas(tmp_path):
        pass

    assert [each.read_text() for each in tmp_path.iterdir()] == ["cpuset memory"]


def test_the_gain_is_the_median_of_the_ratios_of_the_rounds() -> None:
    rates = [(100, 300), (200, 400), (400, 1600)]
    rounds = [{3: {RATE: small}, 12: {RATE: large, COST: 50, BUSY: 99}} for small, large in rates]

    assert row_of(12, ["16"], rounds) == [
        "12",
        "16",
        "**400** (300 to 1,600)",
        "**200** (100 to 400)",
        "**3.0** (2.0 to 4.0)",
        "50",
        "99",
    ]


def test_a_cluster_and_its_control_get_the_same_load_in_the_proportional_series() -> None:
    control, large = Subject([None] * 4, [], [], 12, 1), Subject([None], [], [], 48, 4)

    loads = [subject.workload(load) for load in LOADS for subject in (control, large)]

    assert [(each.in_flight, each.connections) for each in loads] == [(2048, 4), (2048, 1), (32, 32), (32, 32)]
