"""Typed events, commands, projections, timers and reactors, so that an application contains only its domain.

`Codec` stores objects as events. `Commands` folds a stream into a state, decides, and appends. `Projection` keeps a
read model in a database. `Timers` executes commands at a later time, and `Reactor` in response to events.
"""

from rewind.app.checkpoints.django_orm import django_atomic
from rewind.app.codec import Codec, Erased, Tombstone, UndecodableEvent
from rewind.app.commands import AsyncCommands, Commands
from rewind.app.databases import Memory, sqlite
from rewind.app.folding import Outcome
from rewind.app.projections import AsyncProjection, Projection
from rewind.app.reactors import AsyncReactor, Reactor
from rewind.app.runner import ProjectionFailed
from rewind.app.timer_events import Timer
from rewind.app.timers import AsyncTimers, PendingTimer, Timers

__all__ = [
    "AsyncCommands",
    "AsyncProjection",
    "AsyncReactor",
    "AsyncTimers",
    "Codec",
    "Commands",
    "Erased",
    "Memory",
    "Outcome",
    "PendingTimer",
    "Projection",
    "ProjectionFailed",
    "Reactor",
    "Timer",
    "Timers",
    "Tombstone",
    "UndecodableEvent",
    "django_atomic",
    "sqlite",
]
