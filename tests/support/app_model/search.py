"""Finding a plan's failure, and shrinking the plan to the steps and options that the failure needs."""

import logging
import re
import traceback
from dataclasses import fields, replace
from typing import NamedTuple

from app_model.checks import Violation
from app_model.model import TieError
from app_model.plan import Options, Plan
from app_model.run import Run


class Failure(NamedTuple):
    """`kind` is the broken invariant or the error, without what varies."""

    plan: Plan
    kind: str
    text: str


def failure_of(plan):
    """Run a plan, and return its failure or None."""
    run = Run(plan)
    logging.disable()
    try:
        run.play()
    except (Exception, Violation, BaseExceptionGroup) as raised:  # noqa: BLE001 - each is a failure
        error = raised
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        if isinstance(error, TieError):
            return None
        is_violation = isinstance(error, Violation)
        problem = str(error) if is_violation else "".join(traceback.format_exception(error, limit=-8))
        kind = re.sub(r"\d+|'[^']*'", "_", (problem if is_violation else repr(error)).partition("\n")[0])[:120]
        return Failure(plan, kind, "\n".join([f"seed {plan.seed}: {plan.options}", *run.story, problem]))
    finally:
        logging.disable(logging.NOTSET)
    return None


def shrink(failure):
    """Return a failure of the same kind with fewer steps, and more options at their defaults."""

    def keep_if_failing(**changes):
        nonlocal failure
        if (again := failure_of(failure.plan._replace(**changes))) and again.kind == failure.kind:
            failure = again

    for size in 8, 3, 1:
        for end in range(len(failure.plan.steps), 0, -size):
            steps = failure.plan.steps
            keep_if_failing(steps=steps[: max(0, end - size)] + steps[end:])
    for option in fields(Options):
        if getattr(failure.plan.options, option.name) != option.default:
            keep_if_failing(options=replace(failure.plan.options, **{option.name: option.default}))
    return failure
