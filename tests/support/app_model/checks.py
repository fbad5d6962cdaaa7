"""The invariants of the store, and of the workers once they have settled."""

from collections import defaultdict

from app_model.domain import SALES, SECRET, SOURCE_PREFIX


class Violation(BaseException):
    """A broken invariant. It is no `Exception`, because within `decide` that would count as a refusal."""


def expect(invariant, found, wanted):
    if found != wanted:
        raise Violation(f"{invariant}\n  found  {found}\n  wanted {wanted}")


def stored_events(tenant):
    """Return the events of each stream."""
    found = defaultdict(list)
    for event in tenant.application.other.store.read_all(ordered=False):
        found[event.stream].append(event)
    return found


def arrivals(stored):
    """Return the stream of the cause of each stored event, by stream."""
    return {
        name: [each.metadata.get("causation_id", "").rpartition(":")[0] for each in events if each.type[0] != "$"]
        for name, events in stored.items()
        if not name.startswith("{a}")
    }


def check_store(tenant, stored=None, prefix=""):
    """Check the streams with a prefix, and give their records their versions and positions."""
    stored, run = stored or stored_events(tenant), tenant.run
    for name, stream in tenant.model.streams.items():
        if not name.startswith(prefix):
            continue
        if name.startswith(SOURCE_PREFIX):
            expect("a source is stored if it has events or a tombstone", bool(stored[name]), stream.is_stored)
        events = [each for each in stored[name] if each.type[0] != "$"]
        found = [(each.type, [*map(run.classes.value_of, run.codecs.whole.decode_all(each))]) for each in events]
        expect("the stored events are the accepted ones", found, [(each.type, each.parts) for each in stream.records])
        for event, record in zip(events, stream.records, strict=True):
            record.version, record.position = event.version, event.position
            _check_metadata(event, record.origin)
        for event in stored[name]:
            secrets = SECRET.findall(f"{event.data} {event.metadata} {event.tags}")
            expect("no stored event has a forgotten value", tenant.model.forgotten.intersection(secrets), set())


def _check_metadata(event, origin):
    metadata = event.metadata
    expect("an event has its own or its inherited metadata", metadata.get("correlation_id"), origin.correlation)
    cause = metadata.get("causation_id")
    if origin.is_timers:
        expect("a timer's event names its cause", cause and cause.rpartition(":")[0], event.stream)
    else:
        expect("an event names its cause", cause, origin.cause and f"{origin.cause.stream.name}:{origin.cause.version}")


def check_workers(tenant, stored):
    application, model = tenant.application, tenant.model
    _check_effects(application.effect_keys, model.handled)
    pending = sorted((each.stream, each.name, each.at) for each in application.main.call(application.timers.pending))
    timers = [(name, timer, each.at) for name, stream in model.streams.items() for timer, each in stream.timers.items()]
    expect("the pending timers are the model's", pending, sorted(timers))
    rows = application.rows()
    for name, stream in model.streams.items():
        values = [part for each in stream.records if not each.is_erased for part in each.parts]
        shown = [each for each in values if each.kind in SALES or not model.options.is_narrowed]
        found = [value for position, value in rows.get(name, []) if position not in stream.expired_rows]
        expect("the read model has each event once, and none that is deleted", found, shown)
        _check_copies(tenant, stream, stored[name])


def _check_copies(tenant, stream, events):
    """Check the copies that the effect has made of a stream's events."""
    copies = {
        position: version for (name, position), version in tenant.application.copies.items() if name == stream.name
    }
    sales = [each for each in stream.records if any(part.kind in SALES for part in each.parts)]
    handled = {each.position for each in sales if each in tenant.model.handled}
    expect("a tombstone leaves the copies of later events", handled - copies.keys(), set())
    if stream.has_parked:
        return
    # A version that the stream has used again since its deletion may stand for a later event, so its copy may stay.
    whole = [each.version for each in events if each.type == "$deleted" or each.data == b'{"versions":"all"}']
    later = range(whole[-1] + 1, events[-1].version + 1) if whole else ()
    left = copies.keys() - {each.position for each in sales}
    stream.expired_copies |= {each for each in left if copies[each] in later}
    expect("a tombstone removes the copies of earlier events", left - stream.expired_copies, set())


def _check_effects(keys, records):
    sales = {
        (each.stream.name, each.position, part.customer): each
        for each in records
        for part in each.parts
        if part.kind in SALES and each.stream.name.startswith(SOURCE_PREFIX)
    }
    expect("each sale has had its effect", sales.keys() - dict(keys).keys(), set())
    expect("an effect keeps its key", len(dict(keys)), len(keys))
    # A request that has lost its ID may set the same timer again, whose effects then rightly have the same keys.
    rewritten = {(each.stream.name, each.position) for each in records if each.origin.is_rewritten}
    own = [key for sale, key in keys if sale[:2] not in rewritten]
    expect("no two effects share a key", len(set(own)), len(own))
