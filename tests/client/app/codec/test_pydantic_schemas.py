"""The code that changes a model is found by keys of pydantic's core schemas, which pydantic may rename."""

from typing import Annotated

from pydantic import BaseModel, ConfigDict, StringConstraints

from rewind import Event
from rewind.app import Codec


def test_each_way_in_which_a_model_changes_a_text_draws_a_warning(caplog):
    class Hooked(BaseModel):
        held: str

        def model_post_init(self, _):
            self.held = "other"

    class Initialised(BaseModel):
        held: str

        def __init__(self, held):
            super().__init__(held=held * 2)

    classes = [Hooked, Initialised]
    for option in ("to_lower", "to_upper", "strip_whitespace"):
        constrained = {"__annotations__": {"held": Annotated[str, StringConstraints(**{option: True})]}}
        configured = {"__annotations__": {"held": str}, "model_config": ConfigDict(**{f"str_{option}": True})}
        classes += [type(option, (BaseModel,), constrained), type(f"str_{option}", (BaseModel,), configured)]

    for cls in classes:
        Codec(cls).decode(Event("s", 1, cls.__name__, b'{"held":" Ab"}', 0, 0, 0, b"", None))

    assert [message.split()[2] for message in caplog.messages] == [cls.__name__ for cls in classes]
