"""The exceptions, and the codes of the HTTP API that each stands for."""

from typing import Any

from ._types import Providers, Record, parse


class KadError(Exception):
    """A failed call. `code` is the stable code of the HTTP API; `detail` and `hint` are for people."""

    replicas: int | None = None
    """The replicas that a failed write has made."""
    may_spread: bool = False
    """Whether a failed write of a pair, a record or an announcement was sent, so that readers may still get it."""
    reference: str | None = None
    """The reference of a stored file, if only the write of its name has failed."""
    stale: Record | Providers | None = None
    """What a read without its quorum would have returned with `allow_stale`."""
    _problem: dict[str, Any] | None = None

    def __init__(self, code: str, detail: str, hint: str | None = None) -> None:
        super().__init__(code, detail, hint)
        self.code, self.detail, self.hint = code, detail, hint

    def __str__(self) -> str:
        return f"{self.detail}\nhint: {self.hint}" if self.hint else self.detail


class InvalidRequest(KadError, ValueError):
    """An argument is malformed, too large, or names the wrong kind of item."""


class Forbidden(KadError):
    """The token, the secret, the owner or a service does not allow the call."""


class NotFound(KadError, LookupError):
    """The item does not exist. A node that cannot ask its network raises `Unavailable` instead."""


class Deleted(NotFound):
    """The owner has deleted the record."""

    version: int = 0
    """The version of the deletion."""


class Conflict(KadError):
    """The record has another version, or the call contradicts the state of the node."""


class NoSpace(KadError):
    """The node or the network is full."""


class Unavailable(KadError):
    """The call may succeed later. A write may have taken effect."""


class QuorumNotMet(Unavailable):
    """Too few nodes have answered a read, or have acknowledged a write; see `stale` and `replicas`."""


class NotRunning(Unavailable):
    """The node cannot be reached, or has stopped during the call."""


class StartFailed(KadError):
    """The binary was not found, or has refused to start."""


class PartialBatch(KadError):
    """`put_many` or `get_many` has failed for some or all keys. Each key is either in `errors` or in `results`."""

    errors: dict[str | bytes, KadError]
    """The error of each key that has failed."""
    results: dict[str | bytes, Any]
    """What the call would have returned for the other keys."""


class PartialTree(KadError):
    """A directory was stored or restored without some entries. `reference` is that of a stored directory."""

    problems: dict[str, str]
    """What has happened to each of these entries, by its path."""


_CODES: dict[type[KadError], str] = {
    InvalidRequest: "invalid_request invalid_record is_a_directory local_file network_limit range_not_satisfiable "
    "too_large unknown_method unknown_route unsupported_encoding wrong_kind",
    Forbidden: "denied forbidden not_admitted not_owner unauthorized wrong_secret",
    NotFound: "no_such_entry not_found not_pinned unknown_member unknown_peer",
    Deleted: "deleted",
    Conflict: "conflict precondition_failed version_conflict",
    NoSpace: "no_space",
    Unavailable: "client_too_slow connection_failed incomplete no_answer no_peers rate_limited store_failed "
    "unavailable",
    QuorumNotMet: "quorum_not_met",
    NotRunning: "not_running",
}
_CLASSES = {code: kind for kind, codes in _CODES.items() for code in codes.split()}


def from_problem(problem: dict[str, Any]) -> KadError:
    """The exception for a problem document. Other codes, also those of later versions, give a plain `KadError`."""
    error = _CLASSES.get(problem["code"], KadError)(problem["code"], problem["detail"], problem.get("hint"))
    error.replicas = (problem.get("replicas") or {}).get("replicas")
    error.may_spread = problem.get("may_spread", False)
    error.reference = problem.get("reference")
    if stale := problem.get("stale"):
        error.stale = Providers(stale) if "providers" in stale else parse(Record, stale)
    error._problem = problem
    return error


def invalid(detail: str, hint: str | None = None) -> InvalidRequest:
    return InvalidRequest("invalid_request", detail, hint)


def check_tree(problems: list[dict[str, str]], reference: str | None) -> None:
    """Raises `PartialTree` if a command has reported problems with entries."""
    if problems:
        more = f", and {len(problems) - 1} more entries have problems" if len(problems) > 1 else ""
        error = PartialTree("partial_tree", problems[0]["detail"] + more)
        error.problems = {problem["path"]: problem["detail"] for problem in problems}
        error.reference = reference
        raise error
