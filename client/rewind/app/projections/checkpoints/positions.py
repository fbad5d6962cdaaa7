"""The positions in checkpoints and tokens. The empty checkpoint is the start."""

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


def highest(one: str, other: str) -> str:
    """Return the higher position in each partition of two checkpoints of one context."""
    others = positions_of(other)
    return make_token(origin_of(one), {each: max(at, others[each]) for each, at in positions_of(one).items()})


def lowest(one: str, other: str) -> str:
    """Return the lower position in each partition of two checkpoints of one context."""
    others = positions_of(other)
    return make_token(origin_of(one), {each: min(at, others[each]) for each, at in positions_of(one).items()})
