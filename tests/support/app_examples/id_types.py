"""Subclasses of `str`, `int` and `UUID` whose text is not their value, and which equal only their own kind."""

from uuid import UUID


class Opaque:
    def __repr__(self):
        return "<hidden>"

    __str__ = __repr__

    def __eq__(self, other):
        return type(other) is type(self) and super().__eq__(other)

    def __hash__(self):
        return super().__hash__()


class Name(Opaque, str):
    __slots__ = ()


class Number(Opaque, int):
    pass


class Key(Opaque, UUID):
    pass
