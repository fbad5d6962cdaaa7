"""The factory from which the library `eventsourcing` gets its *recorders* (storage adapters).

It is configured by environment variables. A bad setting raises `OSError`, as in the library's own factories.
"""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace

from eventsourcing.persistence import AggregateRecorder, ApplicationRecorder, InfrastructureFactory, ProcessRecorder
from eventsourcing.utils import Environment, EnvType, resolve_topic, strtobool

from rewind.arguments import check_context, check_timeout
from rewind.credentials import Credentials, load_credentials
from rewind.errors import InvalidArgument
from rewind.eventsourcing.cache_guard import CacheGuard
from rewind.eventsourcing.datastore import RewindDatastore
from rewind.eventsourcing.recorders import (
    RewindAggregateRecorder,
    RewindApplicationRecorder,
    RewindProcessRecorder,
    RewindRecorder,
    RewindTrackingRecorder,
)
from rewind.eventsourcing.snapshots import CONTEXT_SUFFIX, RewindSnapshotRecorder
from rewind.urls import Target, parse_target
from rewind_cluster.names import DEFAULT_CONTEXT


class RewindFactory(InfrastructureFactory[RewindTrackingRecorder]):
    """The factory of an application's recorders. Each variable can be prefixed with the upper-case app name."""

    def __init__(self, env: Environment | EnvType | None) -> None:
        super().__init__(env)
        credentials = self._setting("REWIND_CREDENTIALS", "", load_credentials)
        timeout = self._setting("REWIND_TIMEOUT", "", _timeout)
        servers = ",".join(credentials.servers) if credentials else ""
        self._target = self._setting("REWIND_SERVERS", servers, lambda text: _target(text, timeout, credentials))
        self._prefix = self._setting("REWIND_CONTEXT_PREFIX", "eventsourcing", check_context)
        self._text_ids = self._setting("ORIGINATOR_ID_TYPE", "uuid", _is_text)
        self._create = self._setting("CREATE_TABLE", "yes", strtobool)
        self._datastores: dict[str, RewindDatastore] = {}
        self._guards: defaultdict[str, CacheGuard] = defaultdict(CacheGuard)  # by the context of the events

    def aggregate_recorder(self, purpose: str = "events") -> AggregateRecorder:
        """Return a recorder in a context that is named after its purpose."""
        if purpose == "snapshots":
            return self._make(RewindSnapshotRecorder, purpose, ordered=False)
        return self._make(RewindAggregateRecorder, purpose)

    def application_recorder(self) -> ApplicationRecorder:
        """Return the recorder of an application."""
        return self._make(self._recorder_class(self.APPLICATION_RECORDER_TOPIC, RewindApplicationRecorder))

    def tracking_recorder(
        self, tracking_recorder_class: type[RewindTrackingRecorder] | None = None
    ) -> RewindTrackingRecorder:
        """Return the recorder of a materialised view: an instance of `RewindTrackingRecorder` or of a subclass."""
        return self._make(
            self._recorder_class(self.TRACKING_RECORDER_TOPIC, RewindTrackingRecorder, tracking_recorder_class)
        )

    def process_recorder(self) -> ProcessRecorder:
        """Return the recorder of an application that follows others."""
        return self._make(self._recorder_class(self.PROCESS_RECORDER_TOPIC, RewindProcessRecorder))

    def close(self) -> None:
        """Close the connections of all recorders."""
        for datastore in self._datastores.values():
            datastore.close()

    def _setting[T](self, key: str, default: str, parse: Callable[[str], T]) -> T:
        text = self.env.get(key, "").strip()
        if text[:1] == text[-1:] and text[:1] in ("'", '"'):  # quotes left by an env file
            text = text[1:-1]
        try:
            return parse(text or default)
        except (InvalidArgument, ValueError) as error:
            raise OSError(f"{' or '.join(self.env.create_keys(key))}: {error}") from None

    def _recorder_class[R: RewindRecorder](self, key: str, base: type[R], given: type[R] | None = None) -> type[R]:
        topic = self.env.get(key)
        chosen: type[R] = given or (resolve_topic(topic) if topic else base)
        if not issubclass(chosen, base):
            module = self.env.create_keys(self.PERSISTENCE_MODULE)[0]
            raise OSError(f"{chosen.__name__} is not a {base.__name__}; subclass that, or set {module} to its store")
        return chosen

    def _make[R: RewindRecorder](self, recorder: type[R], purpose: str = "", *, ordered: bool = True) -> R:
        context = ".".join(filter(None, (self._prefix, self.env.name, purpose)))
        try:
            check_context(context)
        except InvalidArgument as error:
            raise OSError(f"{error}; change REWIND_CONTEXT_PREFIX, or the `name` of the application's class") from None
        if context not in self._datastores:
            target = replace(self._target, context=context)
            self._datastores[context] = RewindDatastore(target, ordered=ordered, create=self._create)
        made = recorder(self._datastores[context], text_ids=self._text_ids)
        has_cache = self.env.get("AGGREGATE_CACHE_MAXSIZE")
        if has_cache and isinstance(made, RewindAggregateRecorder | RewindSnapshotRecorder):
            made.cache_guard = self._guards[context.removesuffix(CONTEXT_SUFFIX)]
        return made


def _target(text: str, timeout: float | None, credentials: Credentials | None) -> Target:
    if not text:
        raise ValueError("not set; name the cluster's nodes, as in db1:7070,db2:7070,db3:7070")
    if "credentials=" in text:
        raise ValueError("leave the credentials out, and set REWIND_CREDENTIALS")
    target = parse_target(text, timeout=timeout, credentials="")
    if target.context != DEFAULT_CONTEXT:
        raise ValueError("each application has a context of its own; leave it out, and see REWIND_CONTEXT_PREFIX")
    return replace(target, credentials=credentials)


def _timeout(text: str) -> float | None:
    return check_timeout(float(text)) / 1e6 if text else None


def _is_text(text: str) -> bool:
    if text.lower() not in ("uuid", "text"):
        raise ValueError(f"{text!r} is neither uuid nor text")
    return text.lower() == "text"
