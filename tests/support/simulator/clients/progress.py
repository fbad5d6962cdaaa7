"""The progress of applications: positions for `at_least`, and checkpoints to resume from."""

from dataclasses import dataclass, field

from rewind.events import Context


@dataclass(slots=True)
class Progress:
    """`positions`: acknowledged or read, by context and partition. `checkpoints`: those that were kept, by context."""

    positions: dict[tuple[int, int], int] = field(default_factory=dict)
    checkpoints: dict[int, list[str]] = field(default_factory=dict)
    tenants: dict[int, Context] = field(default_factory=dict)  # contexts that may be deleted, by number

    def saw(self, context: int, partition: int, position: int) -> None:
        """Record a position."""
        key = (context, partition)
        self.positions[key] = max(position, self.positions.get(key, 0))

    def keep(self, context: int, checkpoint: str) -> None:
        """Record a checkpoint."""
        self.checkpoints.setdefault(context, []).append(checkpoint)

    def kept(self, context: int, choice: int) -> str | None:
        """Return one of the checkpoints, None as long as there is none."""
        checkpoints = self.checkpoints.get(context)
        return checkpoints[choice % len(checkpoints)] if checkpoints else None
