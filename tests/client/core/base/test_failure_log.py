"""The failure log: persistent failures are logged, brief ones are not."""

import logging

import pytest

from rewind.core.base.retrying import WARN_AFTER_US, WARN_AGAIN_US, FailureLog


@pytest.fixture
def failures(caplog: pytest.LogCaptureFixture) -> FailureLog:
    caplog.set_level(logging.INFO)
    return FailureLog("group 'mailer'")


def test_a_persistent_failure_is_logged_and_again_each_minute(
    failures: FailureLog, caplog: pytest.LogCaptureFixture
) -> None:
    failures.record_failure("settling", 3, "no leader", 0)
    failures.record_failure("settling", 3, "no answer", 5_000_000)

    counts = []
    for now_us in (WARN_AFTER_US - 1, WARN_AFTER_US, WARN_AFTER_US + 1, WARN_AFTER_US + WARN_AGAIN_US):
        failures.warn_overdue(now_us)
        counts.append(len(caplog.messages))

    assert counts == [0, 1, 1, 2]
    assert caplog.messages[0] == (
        "group 'mailer': settling partition 3 has failed for 10 s, still trying; last: no answer"
    )


def test_a_recovery_is_logged_only_after_a_persistent_failure(
    failures: FailureLog, caplog: pytest.LogCaptureFixture
) -> None:
    failures.record_failure("settling", 3, "no leader", 0)
    failures.record_success("settling", 3, WARN_AFTER_US - 1)
    failures.record_failure("settling", 3, "no leader", 0)
    failures.record_success("settling", 3, WARN_AFTER_US)
    failures.warn_overdue(10 * WARN_AFTER_US)

    assert caplog.messages == ["group 'mailer': settling partition 3 works again"]


def test_what_is_not_wanted_any_more_is_forgotten(failures: FailureLog, caplog: pytest.LogCaptureFixture) -> None:
    failures.record_failure("settling", 3, "no leader", 0)
    failures.record_failure("claiming", 3, "no leader", 0)
    failures.record_failure("claiming", 13, "no leader", 0)

    failures.forget(3)
    failures.warn_overdue(2 * WARN_AFTER_US)

    assert [each.split(" has")[0] for each in caplog.messages] == ["group 'mailer': claiming partition 13"]
