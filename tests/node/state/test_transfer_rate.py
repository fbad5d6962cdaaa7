"""The rate of replica catch-up, from which the time left is estimated."""

from rewind_node.state.catch_up import CatchUpProgress, TransferRate

SECOND_US = 1_000_000
COPY = (3, "n4")


def test_the_rate_is_measured_since_the_last_progress() -> None:
    transfer_rate = TransferRate()

    transfer_rate.record({COPY: CatchUpProgress(0, 1000)}, 10 * SECOND_US)
    assert transfer_rate.bytes_per_s == 0
    transfer_rate.record({COPY: CatchUpProgress(0, 1000)}, 11 * SECOND_US)  # no report has come since
    transfer_rate.record({COPY: CatchUpProgress(8, 1000)}, 12 * SECOND_US)

    assert transfer_rate.bytes_per_s == 40


def test_recent_catch_ups_predict_the_rate_of_the_next() -> None:
    transfer_rate = TransferRate()
    for second in range(4):
        transfer_rate.record({COPY: CatchUpProgress(4 * second, 1000)}, second * SECOND_US)

    transfer_rate.record({}, 5 * SECOND_US)
    transfer_rate.record({(5, "n1"): CatchUpProgress(7, 1000)}, 6 * SECOND_US)

    assert transfer_rate.bytes_per_s == 40


def test_growth_of_the_log_does_not_change_the_rate() -> None:
    transfer_rate = TransferRate()

    transfer_rate.record({COPY: CatchUpProgress(1, 6_000_000)}, SECOND_US)
    transfer_rate.record({COPY: CatchUpProgress(1, 6_003_000)}, 2 * SECOND_US)

    assert transfer_rate.bytes_per_s == 0
