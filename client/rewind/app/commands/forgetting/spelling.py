"""The spelling of a person's tag. A misspelt one would find nobody, which is also the result for a forgotten person."""

from collections.abc import Set as AbstractSet
from typing import Any

from rewind.app.base.interrupts import succeeds
from rewind.app.codec.coder import Coder
from rewind.app.codec.fields import is_model
from rewind.app.codec.id_types import ids_in, is_id_type, parse_id, plain_id
from rewind.errors import InvalidArgument
from rewind_cluster.names import CONTROL_CHARACTER, shown


def check_spelling(codec: Coder[Any], person: str, persons: AbstractSet[str]) -> None:
    """Refuse one of the `persons` if no owner of the declared types has its tag."""
    spellings: set[str] = set()
    is_any_text_possible = codec.personal.has_undeclared_ids
    for owner, label in codec.personal.labels.items():
        if person.startswith(f"{label}:"):
            text = CONTROL_CHARACTER.sub("", person.removeprefix(f"{label}:"))
            for cls, declared in codec.personal.types_of(owner):
                if succeeds(parse_id, declared, text):
                    spellings.update(codec.tagger.tags_for(label, parse_id(declared, text), cls))
                is_any_text_possible |= is_model(cls) and is_id_type(declared)
    # Beside the right spelling, another one may find the JSON of a foreign writer.
    if persons.isdisjoint(spellings) and (spellings or not is_any_text_possible):
        raise _misspelt(person, repr(min(spellings)) if spellings else "the stored value of an ID of the owner's type")


def check_own_text(label: str, owner_value: object, persons: AbstractSet[str]) -> None:
    """Refuse a person who is spelt with what a stored ID's class prints, as in an f-string, and not with its value."""
    for each in ids_in(owner_value):
        if (person := f"{label}:{each}") in persons and (tag := f"{label}:{plain_id(each)}") not in persons:
            raise _misspelt(person, repr(tag))


def _misspelt(person: str, remedy: str) -> InvalidArgument:
    return InvalidArgument(f"the codec writes no tag {shown(person)}, so nobody would be found: give {remedy}")
