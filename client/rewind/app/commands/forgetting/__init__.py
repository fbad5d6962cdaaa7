"""Forgetting persons. `search` finds their streams, `ownership` says whose an event is, `plan` what to erase of it."""

from rewind.app.commands.forgetting.rounds import Forgetting

__all__ = ["Forgetting"]
