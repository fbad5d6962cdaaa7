"""The spelling of a person's tag. A misspelt one would find nobody, which is also the result for a forgotten person."""

from collections.abc import Set as AbstractSet

from rewind.app.base.interrupts import succeeds
from rewind.app.codec.fields import is_model
from rewind.app.codec.id_types import is_id_type, parse_id
from rewind.app.codec.view import CodecView
from rewind.errors import InvalidArgument
from rewind_cluster.names import CONTROL_CHARACTER, shown


def check_spelling(codec: CodecView, person: str, persons: AbstractSet[str]) -> None:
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
        advice = f"give {min(spellings)!r}" if spellings else "give an ID of the type that the owner's field has"
        raise InvalidArgument(f"the codec writes no tag {shown(person)}, so nobody would be found: {advice}")
