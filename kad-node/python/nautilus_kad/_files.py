"""Files, directories, pins and names."""

import asyncio
import os
import secrets
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, closing
from dataclasses import replace
from pathlib import Path
from urllib.parse import quote, unquote_to_bytes

from ._errors import check_tree, invalid
from ._http import PIECE, Body, Client, Fields, segment
from ._process import flags, run_command
from ._types import Entry, NameVersion, Pin, StoredFile, StrPath, Ttl, parse

# The largest page that the API allows.
PAGE = 1000


def _split(reference: str, path: str) -> tuple[str, str | None, str]:
    """The escaped key or name, the secret, and the escaped path of `KEY|NAME[#SECRET][/path]`."""
    head, *names = f"{reference}/{path}".split("/")
    file, has_secret, secret = head.partition("#")
    escaped = "".join(f"/{quote(os.fsencode(name))}" for name in names if name not in ("", "."))
    return segment(file), secret.strip() if has_secret else None, escaped


def _whole(reference: str) -> str:
    """The escaped key or name of a reference without a path."""
    file, _, path = _split(reference, "")
    if path:
        raise invalid("pins and names apply to a whole file or directory", "leave out the path")
    return file


def _download(reference: str, path: str, offset: int = 0, length: int | None = None) -> tuple[str, dict[str, object]]:
    """The route and the headers of a download."""
    if offset < 0 or length is not None and length < 1:
        raise invalid("offset must be at least 0, and length at least 1")
    file, secret, path = _split(reference, path)
    wanted = f"bytes={offset}-{offset + length - 1 if length else ''}" if offset or length else None
    return f"/v1/files/{file}{path}", {"Kad-Secret": secret, "Range": wanted}


async def _read_file(path: Path) -> AsyncGenerator[bytes, None]:
    with await asyncio.to_thread(open, path, "rb") as file:
        while piece := await asyncio.to_thread(file.read, PIECE):
            yield piece


class Files:
    """The calls of `Node.files`. A *reference* is a key or a name, with `#SECRET` if the file is encrypted."""

    def __init__(self, client: Client) -> None:
        self._client = client

    async def put(
        self,
        data: Body,
        *,
        label: str | None = None,
        name: str | None = None,
        keep: int | None = None,
        allow_empty: bool = False,
        ttl: Ttl | None = None,
        encrypt: bool = False,
        secret: str | None = None,
        quorum: int | None = None,
        local: bool = False,
    ) -> StoredFile:
        """Stores bytes, or an async iterable of bytes, and returns once the file has its replicas.

        An upload that fails or is cancelled before its end leaves no pin.

        Args:
            label: The label of the pin.
            name: A name that then points to the file.
            keep: Unpins all but this number of the last versions, if the file gets all its replicas. By default all
                versions stay.
            allow_empty: Lets empty data replace a version with content.
            ttl: Lets the file expire, in seconds or as a text such as "24h". By default the file is pinned.
            encrypt: Encrypts with a new secret, which only the result has.
            secret: Encrypts with this earlier secret. All versions of a name need the same secret.
            quorum: The nodes that must acknowledge; by default a majority of the replica set.
            local: Keeps a full copy on this member. Other nodes always keep one.

        Raises:
            QuorumNotMet, NoSpace: If the network has not taken the file.
        """
        query = dict(label=label, name=name, keep=keep, ttl=ttl, encrypt=encrypt, quorum=quorum, local=local)
        return await self._upload(data, query | {"allow_empty": allow_empty}, {"Kad-Secret": secret and secret.strip()})

    async def put_path(
        self,
        path: StrPath,
        *,
        label: str | None = None,
        name: str | None = None,
        keep: int | None = None,
        allow_empty: bool = False,
        ttl: Ttl | None = None,
        encrypt: bool = False,
        secret: str | None = None,
        quorum: int | None = None,
        local: bool = False,
        exclude: Sequence[str] = (),
    ) -> StoredFile:
        """Stores a file or a directory of any size, with the options of `put`. The default label is its name.

        The binary packs a directory, which gets the same key as with `kad-node file put`. A node that is attached by
        URL takes a directory only as a ZIP file. Without encryption, the binary's key files, secret files, tokens and
        join files are refused, or skipped in a directory. `exclude` has the patterns of `kad-node file put --exclude`.

        Raises:
            PartialTree: If entries were unreadable or have changed. The other entries are stored.
        """
        if path == "":
            raise invalid("the path is empty", 'write "." to store the current directory')
        path, secret = Path(path).absolute(), secret and secret.strip()
        if label is None and name is None and ttl is None:
            label = os.fsencode(path.name).decode(errors="replace")
        query: dict[str, object] = dict(label=label, name=name, keep=keep, ttl=ttl, quorum=quorum, local=local)
        query["allow_empty"] = allow_empty
        if not path.is_dir():
            headers = {"Kad-Secret": secret, "Kad-Size": path.stat().st_size or None}
            async with aclosing(_read_file(path)) as pieces:
                return await self._upload(pieces, query | {"encrypt": encrypt}, headers)
        data = self._client.directory("pack a directory", "store a ZIP file, such as from shutil.make_archive").path
        if encrypt and secret is None:
            secret = secrets.token_hex(32)
        if isinstance(ttl, int):
            query["ttl"] = f"{ttl}s"
        patterns = [exclude] if isinstance(exclude, str) else list(exclude)
        arguments = flags(**query, exclude=patterns, secret_file=secret is not None and "/dev/stdin")
        result = await run_command("file put", data, [*arguments, str(path)], secret or "")
        stored = parse(StoredFile, result)
        if secret:
            stored = replace(stored, secret=secret, reference=f"{stored.key}#{secret}")
        check_tree(result["problems"], stored.reference)
        return stored

    async def _upload(self, data: Body, query: Fields, headers: Fields) -> StoredFile:
        return parse(StoredFile, await self._client.json("POST", "/v1/files", query, data, headers))

    async def get(self, reference: str, path: str = "", *, offset: int = 0, length: int | None = None) -> bytes:
        """Returns a file, or the file at `path` of a directory, in memory. Every byte is verified.

        `offset` and `length` fetch only the chunks of that range. `length` also bounds the memory for a foreign file.

        Raises:
            NotFound: If the network has answered, and lacks the file or the path.
            Unavailable: If the network has not answered, or chunks are missing.
            Forbidden: If the secret is missing or wrong.
        """
        route, headers = _download(reference, path, offset, length)
        async with self._client.call("GET", route, headers=headers) as exchange:
            return await exchange.read()

    async def stream(
        self, reference: str, path: str = "", *, offset: int = 0, length: int | None = None
    ) -> AsyncGenerator[bytes, None]:
        """Yields what `get` returns, in verified pieces of up to 256 KiB."""
        route, headers = _download(reference, path, offset, length)
        with closing(await self._client.open("GET", route, headers=headers)) as exchange:
            while piece := await exchange.next_piece():
                yield piece

    async def download(self, reference: str, destination: StrPath, *, path: str = "") -> None:
        """Writes what `get` returns to a file, which is replaced only by a complete download.

        A whole directory is written as a ZIP file; `extract` restores it.
        """
        target = Path(os.path.realpath(destination))
        if os.fspath(destination).endswith("/") or target.exists() and not target.is_file():
            raise invalid(f"{destination} is not a regular file", "name a file, or restore a directory with extract()")
        route, headers = _download(reference, path)
        partial = target.with_name(f".{secrets.token_hex(8)}.part")
        mode = target.stat().st_mode & 0o777 if target.exists() else 0o666
        async with self._client.call("GET", route, headers=headers) as exchange:
            try:
                with open(os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
                    while piece := await exchange.next_piece():
                        await asyncio.to_thread(file.write, piece)
                    file.flush()
                    await asyncio.to_thread(os.fsync, file.fileno())
                partial.replace(target)
            finally:
                partial.unlink(missing_ok=True)

    async def extract(self, reference: str, destination: StrPath, *, path: str = "") -> None:
        """Restores a directory, or its subdirectory `path`, as `destination`, which must be new or empty.

        The binary does this, with the checks of `kad-node file get --extract`. It cannot for a node attached by URL.

        Raises:
            PartialTree: If entries were left out, for example because their chunks are lost. The others are restored.
        """
        data = self._client.directory("extract a directory", "download() fetches it as a ZIP file").path
        file, _, inner = f"{reference}/{path}/".partition("/")
        result = await run_command(
            "file get", data, ["-", *flags(extract=Path(destination))], f"{file.strip()}/{inner}"
        )
        check_tree(result["problems"], None)

    async def ls(self, reference: str, path: str = "") -> list[Entry]:
        """Lists a directory, or its subdirectory `path`, by name."""
        file, secret, path = _split(reference, path)
        entries, after = [], None
        while True:
            query = {"limit": PAGE, "after": after}
            page = await self._client.json("GET", f"/v1/files/{file}{path}/", query, headers={"Kad-Secret": secret})
            for entry in page["entries"]:
                entries.append(parse(Entry, entry | {"name": os.fsdecode(unquote_to_bytes(entry["encoded_name"]))}))
            # Further pages are requested by key, as a name may change.
            file, after = page["key"], page["next"]
            if after is None:
                return entries

    async def pin(self, key: str, *, label: str | None = None, local: bool = False, background: bool = False) -> Pin:
        """Keeps a file alive until `unpin`, and waits for its download unless `background` is set."""
        query = dict(label=label, local=local, background=background)
        return parse(Pin, await self._client.json("PUT", f"/v1/pins/{_whole(key)}", query))

    async def unpin(self, key: str, *, label: str | None = None) -> None:
        """Removes this node's pins of a key, or its pin with `label`. Raises `NotFound` if there is none."""
        await self._client.json("DELETE", f"/v1/pins/{_whole(key)}", {"label": label})

    async def pins(self, *, key: str | None = None, label: str | None = None, name: str | None = None) -> list[Pin]:
        """Lists all pins, or the pins of one key, label or name."""
        pins, query = [], dict(key=key, label=label, name=name, limit=PAGE)
        while True:
            page = await self._client.json("GET", "/v1/pins", query)
            pins += [parse(Pin, pin) for pin in page["pins"]]
            if page["next"] is None:
                return pins
            query["after"] = page["next"]

    async def resolve(self, name: str) -> NameVersion:
        """Returns the current version of `NAME`, `NAME@MEMBER` or `NAME@OWNER_ID`, or raises `NotFound`."""
        return parse(NameVersion, await self._client.json("GET", f"/v1/names/{_whole(name)}"))

    async def publish(self, name: str, key: str) -> NameVersion:
        """Points a name to a pinned file, such as an older version."""
        query = dict(key=_whole(key))
        return parse(NameVersion, await self._client.json("POST", f"/v1/names/{_whole(name)}", query))

    async def follow(
        self, name: str, *, keep: int | None = None, local: bool = False, background: bool = False
    ) -> NameVersion:
        """Pins the current and each later version of a name, until `remove_name`.

        With `keep`, only that many versions of another node's name stay, until the name is followed again.
        """
        query = dict(keep=keep, local=local, background=background)
        return parse(NameVersion, await self._client.json("PUT", f"/v1/names/{_whole(name)}", query))

    async def remove_name(self, name: str) -> None:
        """Removes a name, or stops following it, and unpins its versions."""
        await self._client.json("DELETE", f"/v1/names/{_whole(name)}")
