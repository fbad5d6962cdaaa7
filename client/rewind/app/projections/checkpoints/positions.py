"""The positions in checkpoints and tokens. The empty checkpoint is the start."""

from collections.abc import Iterable

from rewind.tokens import Origin, has_reached, make_token, parse_token


def origin_of(token: str) -> Origin:
    """Return the cluster and the context of a token or checkpoint."""
    return parse_token("token", token)[0]


def positions_of(checkpoint: str) -> dict[int, int]:
    """Return the positions of a checkpoint by partition."""
    return parse_token("checkpoint", checkpoint)[1]


def includes(checkpoint: str | None, token: str) -> bool:
    """Return whether a checkpoint is of a token's context, and has reached that token."""
    return bool(checkpoint and origin_of(checkpoint) == origin_of(token) and has_reached(checkpoint, token))


def merged(tokens: Iterable[object]) -> list[str]:
    """Return a token that includes the given ones, for each of their origins. It passes over None."""
    found: dict[Origin, dict[int, int]] = {}
    for origin, positions in (parse_token("token", each) for each in tokens if each is not None):
        known = found.setdefault(origin, {})
        known |= {each: max(at, known.get(each, 0)) for each, at in positions.items()}
    return [make_token(origin, positions) for origin, positions in found.items()]


def highest(one: str, other: str) -> str:
    """Return the higher position in each partition of two checkpoints of one context."""
    others = positions_of(other)
    return make_token(origin_of(one), {each: max(at, others[each]) for each, at in positions_of(one).items()})


def lowest(one: str, other: str) -> str:
    """Return the lower position in each partition of two checkpoints of one context."""
    others = positions_of(other)
    return make_token(origin_of(one), {each: min(at, others[each]) for each, at in positions_of(one).items()})
