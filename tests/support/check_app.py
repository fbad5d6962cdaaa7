"""Run the model test of `rewind.app`.

    python tests/support/check_app.py 1 1000 --jobs 4   # the seeds from 1 to 1000
    python tests/support/check_app.py 17                # one seed, whose failure is shrunk and told step by step

Exits with 1 if a seed has failed.
"""

import multiprocessing
import sys
import time

import click
from app_model.plan import draw_plan
from app_model.search import failure_of, shrink

SEEDS_PER_PROCESS = 200  # Each seed leaves its classes in the libraries' caches.


@click.command(help=__doc__.replace("\n\n    ", "\n\n\b\n    ", 1))  # commands stay on their lines
@click.argument("first", type=int)
@click.argument("last", type=int, required=False)
@click.option("--jobs", type=click.IntRange(min=1), default=1, show_default=True, help="Processes to run seeds on.")
@click.option("--stories", is_flag=True, help="Print the steps of each seed that fails.")
def main(first, last, jobs, stories):
    """Run what the arguments ask for."""
    if last is None:
        failure = failure_of(draw_plan(first))
        click.echo(shrink(failure).text if failure else f"seed {first} is clean")
        sys.exit(bool(failure))
    began_s, failures = time.monotonic(), 0
    with multiprocessing.get_context("spawn").Pool(jobs, maxtasksperchild=SEEDS_PER_PROCESS) as pool:
        for failure in filter(None, pool.imap_unordered(failure_of, map(draw_plan, range(first, last + 1)))):
            failures += 1
            click.echo(f"seed {failure.plan.seed}: {failure.kind}" + (f"\n{failure.text}\n" if stories else ""))
    click.echo(f"{last + 1 - first} seeds, {failures} of them failing, in {time.monotonic() - began_s:.0f} s")
    sys.exit(bool(failures))


if __name__ == "__main__":
    main()
