"""A slow network link in simulated time: a message arrives with its last byte, and the kernel reports progress."""

from collections.abc import Sequence

from rewind_cluster.util.traffic import Traffic


class Direction:
    """One direction: messages in order, each taking the time that its bytes take."""

    def __init__(self, bytes_per_s: int) -> None:
        self._bytes_per_s = bytes_per_s
        self._in_flight: list[tuple[int, list[bytes]]] = []
        self._free_us = 0
        self._bytes = 0

    def send(self, frames: Sequence[bytes], now_us: int) -> None:
        size = sum(map(len, frames))
        self._bytes += size
        self._free_us = max(now_us, self._free_us) + size * 1_000_000 // self._bytes_per_s
        self._in_flight.append((self._free_us, list(frames)))

    def take(self, now_us: int) -> list[list[bytes]]:
        """Return what has arrived."""
        taken = [frames for at_us, frames in self._in_flight if at_us <= now_us]
        del self._in_flight[: len(taken)]
        return taken

    def next_us(self) -> int | None:
        """Return when the next message arrives."""
        return self._in_flight[0][0] if self._in_flight else None

    def is_busy(self, now_us: int) -> bool:
        return now_us < self._free_us

    def carried(self, now_us: int) -> int:
        """Return how many bytes have arrived, including those of a partly transmitted message."""
        return self._bytes - max(0, self._free_us - now_us) * self._bytes_per_s // 1_000_000


class SlowLink:
    """The link to one address. After `cut` nothing passes, but both ends believe that they are connected."""

    def __init__(self, bytes_per_s: int, now_us: int) -> None:
        self._bytes_per_s = bytes_per_s
        self._cut_us: int | None = None
        self._came_us = now_us  # when something last came from the node
        self.hang_up()

    def hang_up(self) -> None:
        """Drop everything in flight, because the connection has closed."""
        self.up, self.down = Direction(self._bytes_per_s), Direction(self._bytes_per_s)

    def cut(self, now_us: int) -> None:
        """Block all traffic from now on."""
        self._cut_us = now_us

    @property
    def is_cut(self) -> bool:
        return self._cut_us is not None

    def traffic(self, now_us: int, *, is_stopped: bool) -> Traffic:
        """Return the client's kernel statistics. `is_stopped`: the node is suspended and answers no heartbeats."""
        seen_us = now_us if self._cut_us is None else self._cut_us
        # Heartbeats come back at once, unless they wait behind what is being sent.
        if self.down.is_busy(seen_us) or not (is_stopped or self.up.is_busy(seen_us)):
            self._came_us = max(self._came_us, seen_us)
        jammed = self.up.is_busy(seen_us)
        return Traffic(now_us - self._came_us, self.down.carried(seen_us), self.up.carried(seen_us), is_jammed=jammed)
