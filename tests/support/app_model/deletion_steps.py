"""The steps that remove data: forgetting, erasure, deletion and expiry. The model predicts the result of each."""

from datetime import timedelta

from app_model.checks import expect
from app_model.domain import SOURCE_PREFIX, SOURCES, START
from rewind import ALL, ANY, NO_STREAM, InvalidArgument, NewEvent, WrongExpectedVersion

MAX_EVENTS = 700  # the retention, which is over twice what the steps write
FILLER = "{a}filler"


def forget(tenant, random, source=None):
    person, side = SOURCES[source] if source else random.randrange(3), tenant.draw_side(random)
    tenant.run.log(f"  customer:{person}")
    try:
        erased = side.call(side.commands.forget, f"customer:{person}")
    except InvalidArgument as error:
        expect("a right `forget` is not refused", tenant.model.may_refuse_to_forget() or str(error), True)
        return
    # A field that is stored as null has no value to lose, so the call may remove its key or leave it.
    optional = tenant.model.streams_with_nulls(person)
    changed = tenant.model.forget(person)
    expect("`forget` changes the streams that have the person's data", erased.keys() - (optional - changed), changed)
    for name in erased:
        tenant.model.streams[name].changes += 1


def erase(tenant, random, source=None, is_whole=False):
    model, store = tenant.model, tenant.application.other.store
    stream, is_whole = model.streams[source or random.choice(list(SOURCES))], is_whole or random.random() < 0.3
    if not model.options.accepts_erased:
        return
    if is_whole and not stream.is_stored:
        tenant.run.log(f"  {stream.name}: all of nothing")
        found = store.erase(stream.name, ALL, random.choice([ANY, NO_STREAM]))
        expect("an erasure finds no events", found is None, model.finds_nothing(stream, "$erased", reads_first=False))
    elif stream.records:
        records = stream.records if is_whole else [random.choice(stream.records)]
        needs_closing = stream.timers and stream.is_cut and not (is_whole or model.options.is_partial)
        if needs_closing and records[0].type == "Closed":  # Its timers would have no state, and rightly fail for ever.
            return
        versions = ALL if is_whole else [records[0].version]
        tenant.run.log(f"  {stream.name}: {versions}")
        store.erase(stream.name, versions)
        stream.erase(records, is_whole=is_whole)
        tenant.closings.pop(stream.name, None)  # Without its closing event, a truncated stream may have no state.


def delete(tenant, random, source=None):
    """Delete a stream once or twice. Then perhaps write it again, and let the effect get the tombstone after that."""
    run, stream = tenant.run, tenant.model.streams[source or random.choice(list(SOURCES))]
    store, force, parks = tenant.application.other.store, random.random() < 0.4, random.random() < 0.25
    excess = random.choice([*[None, 0] * 4, 1])  # of the expected version
    if parks or (excess == 0 and not force and _has_work(stream)):
        run.settle()  # A timer that is due changes the version.
    version = store.version(stream.name)
    expected = ANY if excess is None else version + excess
    run.log(f"  {stream.name}: {expected=}, {force=}, {parks=}")
    first = _delete(tenant, stream, expected, force=force, is_stale=expected > version, is_settled=parks)
    if parks and (first or (stream.is_stored and not version)):
        with store.group("bill", prefix=SOURCE_PREFIX) as group:
            next(group).park("the service is down")
        stream.has_parked = True
    if random.random() < 0.5 and expected <= version:
        run.log("  again")
        if first and expected != ANY:
            expect(
                "a repeated deletion has the first result",
                store.delete_stream(stream.name, expected, force=force),
                first,
            )
        else:
            _delete(tenant, stream, expected, force=force)
    if random.random() < 0.7:
        run.follow_with(tenant, random, random.choice(["start", "sell"]), source=stream.name)
        if stream.has_parked or random.random() < 0.6:
            run.settle()
            if stream.has_parked:
                run.follow_with(tenant, random, "replay")
            else:
                run.follow_with(tenant, random, "redeliver", group="bill")


def _has_work(stream):
    return stream.is_stored and stream.only_tombstone != "$deleted"


def _delete(tenant, stream, expected, *, force, is_stale=False, is_settled=False):
    model = tenant.model
    if not (force or is_stale or is_settled) and _has_work(stream):
        tenant.run.settle()  # The call would wait for the groups.
    try:
        result = tenant.application.other.store.delete_stream(stream.name, expected, force=force)
    except WrongExpectedVersion:
        expect("a right deletion is not refused", is_stale, True)
        return None
    expect("a deletion checks its expected version", is_stale, False)
    finds_nothing = model.finds_nothing(stream, "$deleted", reads_first=not force or expected == NO_STREAM)
    expect("a deletion returns None if it finds no events", result is None, finds_nothing)
    if not finds_nothing:
        model.delete(stream)
        tenant.closings.pop(stream.name, None)
    return result


def replay(tenant, _):
    """Let the effect get the parked tombstones."""
    if any(each.has_parked for each in tenant.model.streams.values()):
        tenant.application.other.store.replay_parked("bill")
        for stream in tenant.model.streams.values():
            stream.has_parked = False


def age(tenant, _):
    """Use up half of the retention, so that workers renew timers."""
    if tenant.model.options.has_retention and not tenant.is_aged:
        _fill(tenant)


def expire(tenant, random):
    """Let all events of the sources' partition expire, while a worker renews the timers. Then delete the sources."""
    run, model, store = tenant.run, tenant.model, tenant.application.other.store
    if not model.options.has_retention:
        return
    replay(tenant, random)
    sources = random.sample(list(SOURCES), 3)
    for source in sources[: random.choice([2, 3])]:  # A stream with timers does not expire completely.
        run.follow_with(tenant, random, "sell", source=source, ends_timers=True)
    run.settle()
    _outlast_retention(tenant)
    if not model.options.is_partial:  # Such timers cannot fire. Once they are overdue, they expire too.
        run.idle(timedelta(hours=3))
        _outlast_retention(tenant)
    for stream in model.streams.values():
        if store.partition_of(stream.name) == store.partition_of(FILLER):
            model.expire(stream)
    tenant.forms.clear()  # Their versions are used again.
    tenant.closings.clear()
    for request in tenant.requests:
        request.form = None
    _delete_expired(tenant, random, sources)


def _delete_expired(tenant, random, sources):
    """Delete or erase each source. The last one begins again before that."""
    run = tenant.run
    if random.random() < 0.2:
        run.follow_with(tenant, random, "rebuild")
    for source in sources:
        if source == sources[-1]:
            run.follow_with(tenant, random, "sell", source=source)
        if random.random() < 0.1:
            run.follow_with(tenant, random, "erase", source=source, is_whole=True)
        else:
            run.follow_with(tenant, random, "delete", source=source)


def _outlast_retention(tenant):
    application = tenant.application
    for _ in range(2):
        _fill(tenant)
        application.main.call(application.timers.fire_due, START - timedelta(days=1))  # It renews, and fires nothing.
        application.main.process.settle(
            [each for each in application.workers if each is not application.timers], tenant.model.now
        )
    tenant.run.cluster.expire()


def _fill(tenant):
    tenant.application.other.store.append(FILLER, [NewEvent("Junk", b"{}") for _ in range(MAX_EVENTS // 2)])
    tenant.is_aged = True
