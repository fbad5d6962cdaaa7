"""The switch from reading by version to reading by position."""

from types import SimpleNamespace

import pytest

from rewind.core.base.request_types import StreamChunk
from rewind.core.base.rows import Filter
from rewind.core.feed import StreamStart, SubscriptionState
from rewind.core.receiving.cursors import PositionCursor, VersionCursor, first_cursor
from rewind.tokens import Origin


@pytest.mark.parametrize(("expired", "kind", "through"), [(3, PositionCursor, 7), (0, VersionCursor, 9)])
def test_a_cursor_that_has_found_its_version_reads_again_by_position_after_any_expiry(expired, kind, through):
    subscription = SubscriptionState(Origin("cluster", 1), {1: 0}, Filter(None, "s"), from_leaders=False)
    subscription.stream, subscription.start = "s", StreamStart.OLDEST
    cursor = first_cursor(subscription, 1)
    cursor.advance([SimpleNamespace(version=2)], 7)

    result = cursor.accept(SimpleNamespace(result=StreamChunk([], 9, more=False, version=2, expired=expired)))

    assert (type(result.cursor), result.cursor.through) == (kind, through)
