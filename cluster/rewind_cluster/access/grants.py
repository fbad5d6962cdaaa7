"""Grants: a user's permissions, by context. There are no permissions by stream.

A grant is written as `read orders` or `consume orders/mail-*`. A trailing `*` matches every name with that prefix.
`backup` stands alone, because it applies to the whole cluster.
"""

import re
from collections.abc import Iterable
from enum import StrEnum
from typing import NamedTuple

from rewind_cluster.errors import InvalidArgumentError

PATTERN = re.compile(r"([A-Za-z0-9._-]{1,64}\*?|\*)\Z")
SHOWN_MAX = 140  # An error quotes this many characters of an invalid grant. No valid grant is longer.


class Permission(StrEnum):
    """The action that a grant allows."""

    READ = "read"
    APPEND = "append"
    CONSUME = "consume"  # This includes reading, because members of a group subscribe like readers.
    DELETE = "delete"  # This includes reading and appending.
    ADMINISTER = "administer"  # This includes all other permissions.
    BACKUP = "backup"  # reading every log


# The first permission of each pair includes the second.
_IMPLIED = frozenset(
    (
        (Permission.CONSUME, Permission.READ),
        (Permission.DELETE, Permission.READ),
        (Permission.DELETE, Permission.APPEND),
    )
)


class Grant(NamedTuple):
    """One permission in the contexts that match a pattern. For `consume`, the group must match a second one."""

    right: Permission
    context: str
    group: str = ""

    def __str__(self) -> str:
        names = f"{self.context}/{self.group}" if self.group else self.context
        return f"{self.right} {names}".rstrip()

    @classmethod
    def parse(cls, text: str) -> Grant:
        """Parse a grant, or raise `InvalidArgumentError`."""
        right, _, names = text[:SHOWN_MAX].partition(" ")
        if right not in set(Permission):
            raise InvalidArgumentError(f"there is no right {right!r}; there are {', '.join(Permission)}")
        if right == Permission.BACKUP:
            if names:
                raise InvalidArgumentError("backup applies to the whole cluster, and takes no context")
            return BACKUP
        if right != Permission.CONSUME:
            return cls(Permission(right), check_pattern(names))
        context, slash, group = names.partition("/")
        if not slash:
            raise InvalidArgumentError(f"consume {names!r} names no group: write CONTEXT/GROUP, or CONTEXT/* for all")
        return cls(Permission.CONSUME, check_pattern(context), check_pattern(group))

    def includes(self, right: Permission) -> bool:
        """Return whether this grant gives a permission, whatever the context."""
        return self.right in (right, Permission.ADMINISTER) or (self.right, right) in _IMPLIED

    def allows(self, right: Permission, context: str, group: str = "") -> bool:
        """Return whether this grant gives a permission in a context. `group` matters only for `consume`."""
        if not self.includes(right) or not matches(self.context, context):
            return False
        return right is not Permission.CONSUME or self.right is Permission.ADMINISTER or matches(self.group, group)


EVERYTHING = Grant(Permission.ADMINISTER, "*")  # Only this grant also covers users, tokens, nodes and settings.
BACKUP = Grant(Permission.BACKUP, "")  # The empty pattern matches no context, so it allows nothing else.


def check_pattern(text: str) -> str:
    """Return `text` if it is a name, or a prefix followed by `*`, else raise `InvalidArgumentError`."""
    if not PATTERN.match(text):
        raise InvalidArgumentError(f"{text[:SHOWN_MAX]!r} is not a name of A-Z a-z 0-9 . _ -, which may end in *")
    return text


def matches(pattern: str, name: str) -> bool:
    """Return whether a pattern matches a name."""
    return name.startswith(pattern[:-1]) if pattern.endswith("*") else name == pattern


def gives_any_permission(grants: Iterable[Grant], context: str) -> bool:
    """Return whether the grants give any permission in a context. Other contexts are hidden from the user."""
    return any(matches(grant.context, context) for grant in grants)
