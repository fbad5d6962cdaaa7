"""Run the model test of `rewind.app`.

    python tests/support/check_app.py 1 1000 --jobs 4   # the seeds from 1 to 1000
    python tests/support/check_app.py 17                # one seed, whose failure is shrunk and printed step by step
    python tests/support/check_app.py 1 1000 --planted  # look for each planted bug on these seeds

Exits with 1 if a seed has failed, or a planted bug was not found.
"""

import multiprocessing
import sys
import time
from functools import partial

import click
from app_model.plan import draw_plan
from app_model.planted import BUGS, find
from app_model.search import failure_of, shrink

SEEDS_PER_PROCESS = 200  # Each seed leaves its classes in the libraries' caches.


@click.command(help=__doc__.replace("\n\n    ", "\n\n\b\n    ", 1))  # commands stay on their lines
@click.argument("first", type=int)
@click.argument("last", type=int, required=False)
@click.option("--jobs", type=click.IntRange(min=1), default=1, show_default=True, help="Processes to run seeds on.")
@click.option("--stories", is_flag=True, help="Print the steps of each seed that fails.")
@click.option("--planted", is_flag=True, help="Plant each bug in turn, and print the first seed that finds it.")
@click.option("--only", "names", multiple=True, type=click.Choice(list(BUGS)), metavar="NAME", help="Plant this bug.")
def main(first, last, jobs, stories, planted, names):
    """Run what the arguments ask for."""
    seeds = range(first, (last or first) + 1)
    if planted or names:
        sys.exit(_look_for(names or BUGS, seeds, jobs))
    if last is not None:
        sys.exit(_run(seeds, jobs, stories))
    failure = failure_of(draw_plan(first))
    click.echo(shrink(failure).text if failure else f"seed {first} is clean")
    sys.exit(bool(failure))


def _run(seeds, jobs, stories):
    began_s, failures = time.monotonic(), 0
    with multiprocessing.get_context("spawn").Pool(jobs, maxtasksperchild=SEEDS_PER_PROCESS) as pool:
        for failure in filter(None, pool.imap_unordered(failure_of, map(draw_plan, seeds))):
            failures += 1
            click.echo(f"seed {failure.plan.seed}: {failure.kind}" + (f"\n{failure.text}\n" if stories else ""))
    click.echo(f"{len(seeds)} seeds, {failures} of them failing, in {time.monotonic() - began_s:.0f} s")
    return bool(failures)


def _look_for(names, seeds, jobs):
    missed = 0
    with multiprocessing.get_context("spawn").Pool(jobs, maxtasksperchild=1) as pool:
        for name, failure in zip(names, pool.imap(partial(find, seeds=seeds), names), strict=True):
            missed += not failure
            click.echo(f"{name}: " + (f"found on seed {failure.plan.seed}: {failure.kind}" if failure else "NOT FOUND"))
    click.echo(f"{len(names) - missed} of {len(names)} planted bugs were found")
    return bool(missed)


if __name__ == "__main__":
    main()
