"""The failure log: persistent failures are logged, brief ones are not."""

import logging

import pytest

from rewind.core.retrying import WARN_AFTER_US, WARN_AGAIN_US, FailureLog


@pytest.fixture
def patience(caplog: pytest.LogCaptureFixture) -> FailureLog:
    caplog.set_level(logging.INFO)
    return FailureLog("group 'mailer'")


def test_a_persistent_failure_is_logged_and_again_each_minute(
    patience: FailureLog, caplog: pytest.LogCaptureFixture
) -> None:
    patience.fails("settling", 3, "no leader", 0)
    patience.fails("settling", 3, "no answer", 5_000_000)

    counts = []
    for now_us in (WARN_AFTER_US - 1, WARN_AFTER_US, WARN_AFTER_US + 1, WARN_AFTER_US + WARN_AGAIN_US):
        patience.complain(now_us)
        counts.append(len(caplog.messages))

    assert counts == [0, 1, 1, 2]
    assert caplog.messages[0] == (
        "group 'mailer': settling partition 3 has failed for 10 s, still trying; last: no answer"
    )


def test_a_recovery_is_logged_only_after_a_persistent_failure(
    patience: FailureLog, caplog: pytest.LogCaptureFixture
) -> None:
    patience.fails("settling", 3, "no leader", 0)
    patience.works("settling", 3, WARN_AFTER_US - 1)
    patience.fails("settling", 3, "no leader", 0)
    patience.works("settling", 3, WARN_AFTER_US)
    patience.complain(10 * WARN_AFTER_US)

    assert caplog.messages == ["group 'mailer': settling partition 3 works again"]


def test_what_is_not_wanted_any_more_is_forgotten(patience: FailureLog, caplog: pytest.LogCaptureFixture) -> None:
    patience.fails("settling", 3, "no leader", 0)
    patience.fails("claiming", 3, "no leader", 0)
    patience.fails("claiming", 13, "no leader", 0)

    patience.forget(3)
    patience.complain(2 * WARN_AFTER_US)

    assert [each.split(" has")[0] for each in caplog.messages] == ["group 'mailer': claiming partition 13"]
