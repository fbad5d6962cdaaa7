"""What `rewind import` reads, as plain text: unpacked, in UTF-8, with the ends of lines that Unix has.

People's files come from Windows, from spreadsheets and out of archives. Their first bytes tell what they are. What is
taken is taken whole; the rest is refused with the command that makes it readable. Memory does not grow with the file.
"""

import asyncio
import codecs
import os
import stat
import threading
import zlib
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import Future
from json import detect_encoding

from rewind.cli.json_objects import BadLineError

READ_BYTES = 256 * 1024
RETRY_S = 0.005  # for a non-blocking pipe that is empty: it holds 64 KiB, which take about as long to import
KNOWN_BY_BYTES = 4  # UTF-32 shows itself in four bytes, all else in fewer
GZIP = b"\x1f\x8b"
GZIP_WINDOW = 16 + zlib.MAX_WBITS  # as zlib is told to expect the headers of gzip
PACKED = {  # the first bytes of other packed files, and what unpacks them
    b"PK\x03\x04": "unzip -p",
    b"BZh": "bzip2 -dc",
    b"\xfd7zX": "xz -dc",
    b"\x28\xb5\x2f\xfd": "zstd -dc",
}


async def read_text(descriptor: int) -> AsyncIterator[bytes]:
    """Yield the text of a file or pipe as it comes. Raises `BadLineError` for what is none."""
    text = _Text()
    async for chunk in _chunks(descriptor):
        for piece in text.accept(chunk):
            yield piece
    for piece in text.finish():
        yield piece


async def _chunks(descriptor: int) -> AsyncIterator[bytes]:
    """Yield what is there to be read. A pipe that is slow does not hold up the loop."""
    is_file = stat.S_ISREG(os.fstat(descriptor).st_mode)
    while True:
        await asyncio.sleep(0)  # so that others get their turn while a large file is read
        try:
            chunk = os.read(descriptor, READ_BYTES) if is_file else await _read_in_thread(descriptor)
        except BlockingIOError:  # the parent process has made the pipe non-blocking
            await asyncio.sleep(RETRY_S)
            continue
        if not chunk:
            return
        yield chunk


async def _read_in_thread(descriptor: int) -> bytes:
    """Read from a pipe or a terminal, which event loops cannot watch on Windows, and not always on macOS.

    The thread is a daemon and has a descriptor of its own, so that an interrupted import does not wait for it.
    """
    result: Future[bytes] = Future()
    result.set_running_or_notify_cancel()

    def read(own: int) -> None:
        try:
            result.set_result(os.read(own, READ_BYTES))
        except OSError as error:
            result.set_exception(error)
        finally:
            os.close(own)

    threading.Thread(target=read, args=(os.dup(descriptor),), daemon=True).start()
    return await asyncio.wrap_future(result)


class _Text:
    """Makes text of a file's bytes."""

    def __init__(self) -> None:
        self._first = b""  # until there is enough to know the file by
        self._is_known = False
        self._unzip: _Unzip | None = None
        self._decoder: codecs.IncrementalDecoder | None = None
        self._after_return = False  # the last piece ended with "\r", which may be half of a line's end

    def accept(self, chunk: bytes) -> Iterator[bytes]:
        """Yield the text that a chunk adds."""
        if self._unzip is not None:
            for piece in self._unzip.accept(chunk):
                yield from self._accept_unpacked(piece)
        elif not self._is_known and (self._first + chunk).startswith(GZIP):
            self._unzip = _Unzip()
            first, self._first = self._first, b""
            yield from self.accept(first + chunk)
        else:
            yield from self._accept_unpacked(chunk)

    def finish(self) -> Iterator[bytes]:
        """Yield what was held back. Raises `BadLineError` where the file seems to be cut off."""
        if self._unzip is not None:
            self._unzip.finish()
        if not self._is_known:
            self._know()
            yield self._lines(self._decoded(self._first))
        self._decoded(b"", final=True)

    def _accept_unpacked(self, chunk: bytes) -> Iterator[bytes]:
        if not self._is_known:
            self._first += chunk
            if len(self._first) < KNOWN_BY_BYTES:
                return
            self._know()
            chunk, self._first = self._first, b""
        yield self._lines(self._decoded(chunk))

    def _know(self) -> None:
        """Find out from the first bytes what the file is."""
        for beginning, program in PACKED.items():
            if self._first.startswith(beginning):
                raise BadLineError(f"it is packed: unpack it with `{program} FILE | rewind import -`")
        encoding = detect_encoding(self._first)
        if not encoding.startswith("utf-8"):
            self._decoder = codecs.getincrementaldecoder(encoding)()
        self._is_known = True

    def _decoded(self, chunk: bytes, *, final: bool = False) -> bytes:
        if self._decoder is None:
            return chunk
        try:
            return self._decoder.decode(chunk, final).encode()
        except UnicodeDecodeError as error:
            raise BadLineError(f"it begins as {error.encoding.upper()} and does not go on so: {error.reason}") from None

    def _lines(self, text: bytes) -> bytes:
        """Return text with the ends of lines that Unix has. JSON has no other use for what others have."""
        if self._after_return and text:
            text = text.removeprefix(b"\n")
            self._after_return = False
        if b"\r" in text:
            self._after_return = text.endswith(b"\r")
            text = text.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
        return text


class _Unzip:
    """Unpacks gzip, also several files one after the other."""

    def __init__(self) -> None:
        self._stream = zlib.decompressobj(GZIP_WINDOW)

    def accept(self, chunk: bytes) -> Iterator[bytes]:
        """Yield what a chunk holds, in pieces of a bounded size."""
        while True:
            if self._stream.eof:
                chunk = chunk.lstrip(b"\0")  # tapes and some programs fill up the end
                if not chunk:
                    return
                self._stream = zlib.decompressobj(GZIP_WINDOW)
            try:
                piece = self._stream.decompress(chunk, READ_BYTES)
            except zlib.error as error:
                raise BadLineError(f"its gzip data is damaged: {error}") from None
            chunk = self._stream.unused_data if self._stream.eof else self._stream.unconsumed_tail
            if piece:
                yield piece
            if not chunk and len(piece) < READ_BYTES:
                return

    def finish(self) -> None:
        """Take in that the file has ended."""
        if not self._stream.eof:
            raise BadLineError("its gzip data has no end: is the file cut off?")
