"""One run of a plan: the cluster, the two processes, and a tenant for each context."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import timedelta
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from app_model import command_steps, deletion_steps, other_steps
from app_model.application import Application, HandlerFailedError
from app_model.checks import arrivals, check_store, check_workers, stored_events
from app_model.classes import Classes
from app_model.codecs import Codecs
from app_model.domain import SOURCE_PREFIX
from app_model.model import Model
from app_model.plan import WEIGHTS
from app_model.processes import AsyncProcess, Process, running_loop
from rewind_node.testing import MemoryCluster

_DEFINED = vars(other_steps) | vars(deletion_steps) | vars(command_steps)
STEPS = {name: _DEFINED[name] for name in WEIGHTS}


class Tenant:
    """One context: its application, its model, and what its callers remember."""

    def __init__(self, run, context):
        self.run, self.application, self.model = run, Application(run, context), Model(run.options)
        self.requests = []
        self.forms = {}  # by stream
        self.closings = {}  # by stream, the first version and the order of each closing command
        self.is_aged = False  # whether half of the retention is used up

    def draw_side(self, random):
        is_other = random.random() < 0.3 or self.run.is_racing
        return self.application.other if is_other else self.application.main

    def repeatable(self):
        """Return the requests that have an ID, except those that a short `id_lifetime` lets be known or not."""
        options = self.model.options
        closings = [index for index, each in enumerate(self.requests) if "Closed(" in str(each.decisions)]
        first = closings[-1] if closings and options.begins_at_closing and options.has_short_ids else 0
        return [each for each in self.requests[first:] if each.id]


class Run:
    """`story` has a line for all that has happened. `clock` is what decisions read: each race advances it."""

    def __init__(self, plan):
        self.plan, self.options, self.story, self.clock = plan, plan.options, [], 0
        self.is_racing = self._has_workers = False
        self._numbers = count()

    @property
    def is_quiet(self):
        """Whether nothing runs beside the current step."""
        return not (self.is_racing or self._has_workers)

    def log(self, *lines):
        self.story += [("    " if self.is_racing else "") + each for each in lines]

    def new_secret(self, person):
        return f"secret{person}_{next(self._numbers)}_"

    def play(self):
        with ExitStack() as stack:
            self._set_up(stack)
            for name, seed in self.plan.steps:
                self._take(self.tenants[seed % len(self.tenants)], name, seed)
            self.settle()

    def _set_up(self, stack):
        options, random = self.options, Random(self.plan.seed)
        self.classes = Classes(random)
        self.codecs = Codecs(random, options, self.classes)
        self.folder = Path(stack.enter_context(TemporaryDirectory()))
        self.cluster = stack.enter_context(MemoryCluster(partitions=options.partitions))
        url = self.cluster.url
        self.other = Process(url)
        stack.callback(self.other.store.close)
        self.main = AsyncProcess(url, stack.enter_context(running_loop())) if options.has_asyncio else Process(url)
        stack.callback(self.main.call, self.main.store.close)
        self.tenants = [Tenant(self, f"tenant-{number}") for number in range(options.tenants)]
        for tenant in self.tenants:
            self.other.store.create_context(context := tenant.application.context, ordered=options.is_ordered)
            if options.has_retention:
                self.other.store.set_retention(context, max_events=deletion_steps.MAX_EVENTS)
            tenant.application.deploy(random)
        self.idle(timedelta(0))

    def _take(self, tenant, name, seed, step=None):
        self.log(f"{name} in {tenant.application.context}")
        (step or STEPS[name])(tenant, Random(seed))
        check_store(tenant, prefix=SOURCE_PREFIX if self._has_workers else "")

    def follow_with(self, tenant, random, name, **arguments):
        """Take a step as a part of another, so that what seldom meets by chance does meet."""
        self._take(tenant, name, random.random(), partial(STEPS[name], **arguments))

    def race(self, tenant, name, seed, step):
        """Let the other process take a step while a command decides."""
        if self._has_workers and name in ("forget", "erase"):  # The manual says to let the workers catch up first.
            return
        self.is_racing, self.clock = True, self.clock + 1
        try:
            self.in_other_thread(partial(self._take, tenant, name, seed, step))
        finally:
            self.is_racing = False

    def in_other_thread(self, function):
        """Call a function outside the caller's loop and blocks of metadata. Raise each error as no refusal can be."""
        with ThreadPoolExecutor(1) as thread:
            if error := thread.submit(function).exception():
                raise BaseExceptionGroup("in the other process", [error, Interruption()])

    def take_beside_workers(self, tenant, steps):
        application = tenant.application

        def take_all():
            for name, seed in steps:
                self._take(tenant, name, seed)

        tenant.model.begin_workers()
        self._has_workers = True
        self.main.beside([each for each in application.workers if each is not application.timers], take_all)
        self._has_workers = False
        self.settle()

    def idle(self, delay):
        """Let time pass while no worker but the projections runs."""
        now = self.tenants[0].model.now + delay
        self.main.settle([each.application.view for each in self.tenants], now)
        for tenant in self.tenants:
            tenant.model.now = now

    def settle(self, delay=timedelta(0)):
        """Let the workers of all tenants do all their work while time passes, and check that work."""
        now = self.tenants[0].model.now + delay
        workers = [each for tenant in self.tenants for each in tenant.application.workers]
        work = partial(self.main.settle, workers, now)
        while True:
            with suppress(HandlerFailedError):
                self.main.beside(workers, work) if self.options.runs_workers else work()
                break
        for tenant in self.tenants:
            stored = stored_events(tenant)
            tenant.model.begin_workers()
            tenant.model.settle(now, arrivals(stored))
            check_store(tenant, stored)
            check_workers(tenant, stored)


class Interruption(BaseException):
    """Makes a group of errors no `Exception`."""
