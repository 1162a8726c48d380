"""Copies and reads large messages in slices, with a turn for all other green threads after each.

Memory that a process touches for the first time costs it 1 to 2 ms a megabyte. So a single ``join``, ``+`` or slice of
the largest message would stop everything else for a third of a second.
"""

from __future__ import annotations

import io
from collections.abc import Iterable, Iterator
from typing import Any

from greenworker.base.threads import Pacer, let_others_run

SLICE_BYTES = 3 * 2**20  # a multiple of 3 and 4, so that slices fit together in base64

Piece = bytes | memoryview


def slices(data: Piece, size: int = SLICE_BYTES) -> Iterator[memoryview]:
    """``data`` in pieces of ``size`` bytes, none of which is a copy."""
    view = memoryview(data)
    return (view[start : start + size] for start in range(0, len(view), size))


def joined(pieces: Iterable[Piece]) -> bytes:
    """As ``b"".join(pieces)``, for pieces of SLICE_BYTES or so at most. An iterator makes them between the turns."""
    whole, turn_at = io.BytesIO(), SLICE_BYTES  # it grows in place, and hands its bytes over without a copy
    for piece in pieces:
        whole.write(piece)
        if whole.tell() >= turn_at:
            let_others_run()
            turn_at = whole.tell() + SLICE_BYTES // 2
    return whole.getvalue()


class PacedFile(io.BytesIO):
    """Bytes for a decoder that reads a file bit by bit, or of an encoder that writes so. Others run meanwhile."""

    def __init__(self, data: bytes = b"") -> None:
        super().__init__(data)
        self._pacer = Pacer()

    def read(self, size: int | None = -1, /) -> bytes:
        self._pacer.step()
        return super().read(size)

    def write(self, data: Any, /) -> int:
        written = 0
        for piece in slices(data if isinstance(data, bytes) else bytes(data)):
            written += super().write(piece)
            self._pacer.step()
        return written
