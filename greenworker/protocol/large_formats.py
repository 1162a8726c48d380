"""Reads and writes pickle, YAML and msgpack as kombu does, while other green threads run.

The rule this file keeps: it stands in for kombu's own functions alone, never for what a project has put in their place.
"""

from __future__ import annotations

import pickle
import struct
from collections.abc import Callable, Iterator
from typing import Any

import kombu.serialization
from kombu.serialization import registry

from greenworker.base.records import record
from greenworker.base.threads import Pacer
from greenworker.protocol.large_values import LARGE_CHARS, PIECE_CHARS, Parts, size_of
from greenworker.protocol.slices import PacedFile, Piece, joined, slices

PACED_BYTES = 16_384  # of YAML, which take a tenth of a second
_MSGPACK_HEADER = struct.Struct(">BI")  # of more than 65,535 bytes
_MSGPACK_TEXT, _MSGPACK_BYTES = 0xDB, 0xC6


def paced_reader(content_type: Any) -> Callable[[bytes], Any] | None:
    """What stands in for the decoder of that type; None if nothing does."""
    # A project may also have replaced the function behind kombu's, to limit what a pickle can do.
    decoder = registry._decoders.get(content_type)
    if not (_is_kombus(getattr(decoder, "kombus", decoder)) and _is_kombus(kombu.serialization.pickle_loads)):
        return None
    return _READERS.get(registry.type_to_name[content_type])


@record
class PacedDecoder:
    """For kombu's registry, in place of ``kombus`` decoder of ``content_type``."""

    content_type: str
    kombus: Callable[[Any], Any]

    def __call__(self, body: Any) -> Any:
        read = paced_reader(self.content_type) if isinstance(body, (bytes, str)) and len(body) > PACED_BYTES else None
        return self.kombus(body) if read is None else read(body.encode() if isinstance(body, str) else body)


def paced_writer(serializer: str) -> Callable[[Any], bytes | str] | None:
    """What stands in for the encoder of that name; None if nothing does."""
    write, codec = _WRITERS.get(serializer), registry._encoders.get(serializer)
    if write is None or codec is None:
        return None
    if serializer == "yaml":  # kombu registers the library's function itself
        import yaml

        return write if codec.encoder in (yaml.safe_dump, write) else None
    is_installed = getattr(codec.encoder, "__name__", None) != "not_available"
    return write if codec.encoder is write or (_is_kombus(codec.encoder) and is_installed) else None


def _is_kombus(function: Any) -> bool:
    return getattr(function, "__module__", None) == kombu.serialization.__name__


def _read_pickle(body: bytes) -> Any:
    return pickle.load(PacedFile(body))


def _write_pickle(value: Any) -> bytes:
    file = PacedFile()
    try:
        pickle.dump(value, file, kombu.serialization.pickle_protocol)
    except RuntimeError:  # another task has changed a dict or a set meanwhile; else this raises it again
        return pickle.dumps(value, kombu.serialization.pickle_protocol)
    return file.getvalue()


def _read_yaml(body: bytes) -> Any:
    import yaml

    pacer = Pacer()

    class Loader(yaml.SafeLoader):
        def construct_object(self, node: yaml.Node, deep: bool = False) -> Any:  # when all of the file was read
            pacer.step()
            return super().construct_object(node, deep)

    return yaml.load(PacedFile(body), Loader)


def _write_yaml(value: Any) -> str:
    import yaml

    if size_of(value, PACED_BYTES) <= PACED_BYTES:
        return yaml.safe_dump(value)
    pacer = Pacer()

    class Text(str):
        __slots__ = ()

        def __getitem__(self, at: Any) -> str:  # the library goes through a text character by character, twice
            pacer.step()
            return super().__getitem__(at)

    class Dumper(yaml.SafeDumper):
        def represent_data(self, data: Any) -> yaml.Node:
            pacer.step()
            node = super().represent_data(data)
            if type(node.value) is str and len(node.value) > PACED_BYTES:
                node.value = Text(node.value)
            return node

        def anchor_node(self, node: yaml.Node) -> None:
            pacer.step()
            super().anchor_node(node)

        def emit(self, event: yaml.Event) -> None:
            pacer.step()
            super().emit(event)

    return yaml.dump(value, Dumper=Dumper)


def _read_msgpack(body: bytes) -> Any:
    import msgpack  # type: ignore[import-untyped]

    unpacker = msgpack.Unpacker(PacedFile(body), raw=False, read_size=PACED_BYTES, max_buffer_size=len(body))
    value = unpacker.unpack()
    if unpacker.tell() < len(body):
        raise ValueError("there are bytes after its end")
    return value


def _write_msgpack(value: Any) -> bytes:
    import msgpack

    packer = msgpack.Packer(use_bin_type=True)
    if size_of(value, LARGE_CHARS) <= LARGE_CHARS:
        return bytes(packer.pack(value))
    return joined(_paced(msgpack_pieces(value, packer)))


def _paced(pieces: Iterator[Piece]) -> Iterator[Piece]:
    """``joined`` goes by bytes, and msgpack needs one for a small number."""
    pacer = Pacer()
    for piece in pieces:
        yield piece
        pacer.step()


def msgpack_pieces(value: Any, packer: Any, most: int = PIECE_CHARS, within: tuple[int, ...] = ()) -> Iterator[Piece]:
    """``packer.pack(value)`` in pieces. ``most``, ``within``: see Parts."""
    if isinstance(value, (str, bytes)) and len(value) > PIECE_CHARS:
        kind, data = (_MSGPACK_TEXT, _utf8(value)) if isinstance(value, str) else (_MSGPACK_BYTES, value)
        yield _MSGPACK_HEADER.pack(kind, len(data))
        yield from slices(data)
    elif isinstance(value, (dict, list)) or type(value) is tuple:  # its extension type is a kind of tuple
        parts = Parts(value, most, within)
        header = packer.pack_map_header if parts.is_mapping else packer.pack_array_header
        yield header(len(parts))
        for some, is_large in parts:
            if is_large:
                for each in (*some, *some.values()) if parts.is_mapping else some:
                    yield from msgpack_pieces(each, packer, most, parts.within)
            else:
                yield packer.pack(some)[len(header(len(some))) :]
    else:
        yield packer.pack(value)


def _utf8(text: str) -> bytes:
    return joined(text[at : at + PIECE_CHARS].encode() for at in range(0, len(text), PIECE_CHARS))


_READERS = {"pickle": _read_pickle, "yaml": _read_yaml, "msgpack": _read_msgpack}
_WRITERS: dict[str, Callable[[Any], bytes | str]] = {
    "pickle": _write_pickle,
    "yaml": _write_yaml,
    "msgpack": _write_msgpack,
}
