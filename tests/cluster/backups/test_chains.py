"""Chains, branches and holes, from names alone."""

import pytest

from rewind_cluster.backups.chains import chains_in
from rewind_cluster.backups.names import NO_PARENT, FileName, new_chain
from rewind_cluster.backups.repository import StoredFile
from rewind_cluster.util.formatting import shown_time

CHAIN = new_chain(5, bytes)


def name(time_us, number, own, parent, cluster="a", chain=CHAIN):
    return FileName(cluster, chain, time_us, number, own * 16, parent * 16)


LINE = [
    name(0, 1, "1", "0"),
    name(10, 2, "2", "1"),
    name(10, 3, "3", "2"),
    name(20, 4, "4", "3"),
    name(30, 5, "5", "4"),
]


def chain_of(*names):
    (chain,) = chains_in(StoredFile(each.path, 7) for each in reversed(names))
    return chain


def test_a_name_is_readable_and_parsed_back():
    file = FileName("a", CHAIN, 1_797_739_200_000_123, 1, "f" * 16, NO_PARENT)

    assert file.path == f"a/{CHAIN}/20261220T040000.000123Z-0000000001-{'f' * 16}-{'0' * 16}"
    assert FileName.parse(file.path) == file
    assert shown_time(file.time_us) == "2026-12-20T04:00:00.000123Z"


@pytest.mark.parametrize(
    "path",
    [
        LINE[1].path + ".bak",
        LINE[1].path.replace("0101T000000.00001", "1301T000000.00001"),
        LINE[1].path.replace("19700101T000000.00001", "19600101T000000.00001"),
        name(0, 2, "2", "0").path,
        name(0, 0, "2", "1").path,
        f"a/{CHAIN}/verified",
    ],
)
def test_other_names_are_no_backup_files(path):
    (chain,) = chains_in([StoredFile(path, 0), StoredFile("notes.txt", 0), StoredFile("a/b/c", 0)])

    assert (chain.sizes, chain.others, chain.head) == ({}, [StoredFile(path, 0)], None)


def test_a_time_is_covered_by_the_first_recovery_point_at_or_after_it():
    chain = chain_of(*LINE)

    assert [chain.points_covering(time_us) for time_us in (1, 10, 11, 30, 31)] == [
        *([LINE[place]] for place in (1, 1, 3, 4)),
        [],
    ]
    assert (chain.first_point_us, chain.until_us, chain.holes, chain.stored_bytes) == (10, 30, [], 35)
    assert chain.path_to(chain.head) == LINE


def test_a_full_backup_in_progress_has_no_recovery_point():
    chain = chain_of(LINE[0])

    assert (chain.head, chain.until_us, chain.listed_until_us, chain.points_covering(1)) == (LINE[0], None, None, [])


def test_a_hole_is_named_once_and_ends_the_usable_part():
    chain = chain_of(*LINE[:2], *LINE[3:])

    assert [str(hole) for hole in chain.holes] == [f"a/{CHAIN}/*-0000000003-{'3' * 16}-* is missing"]
    assert (chain.until_us, chain.listed_until_us, chain.points_covering(11)) == (10, 30, [])


def test_a_later_listing_fills_a_hole():
    chain = chain_of(*LINE[:2], *LINE[3:])

    chain.add(StoredFile(each.path, 7) for each in LINE[1:4])

    assert (chain.reachable, chain.holes, chain.others) == (LINE, [], [])


def test_each_branch_covers_a_time_by_itself():
    branch = name(25, 3, "b", "2")
    chain = chain_of(*LINE, branch)

    assert chain.points_covering(15) == [LINE[3], branch]
    assert chain.path_to(branch) == [*LINE[:2], branch]
    assert (chain.head, chain.holes) == (LINE[4], [])


def test_chains_of_all_clusters_are_ordered_by_their_start():
    names = [
        name(0, 1, "1", "0", cluster, new_chain(start, bytes)) for cluster, start in (("a", 9), ("b", 7), ("a", 3))
    ]

    chains = chains_in(StoredFile(each.path, 0) for each in names)

    assert [(chain.cluster_id, chain.start_us) for chain in chains] == [("a", 3), ("b", 7), ("a", 9)]
