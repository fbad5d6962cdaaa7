"""A web application that counts votes: one store for all requests, and a subscription that keeps the count.

Both live as long as the application does, in its lifespan; FastAPI takes the same function. Run as many processes as
you like: each counts the votes of all.

    python client/examples/web_application.py
    curl -X POST http://127.0.0.1:8000/votes/tea
    curl http://127.0.0.1:8000/votes
"""

import argparse
import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterable
from contextlib import asynccontextmanager
from functools import partial

import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

import rewind
from rewind import Event, NewEvent

PREFIX = "votes-"
CHOICES = ("coffee", "tea", "water")


async def count(events: AsyncIterable[Event], votes: Counter[str]) -> None:
    """Count events as they come."""
    async for event in events:
        votes[event.stream.removeprefix(PREFIX)] += 1


@asynccontextmanager
async def lifespan(servers: str, _: Starlette) -> AsyncGenerator[dict[str, object]]:
    """Count the past before the first request, then follow. What is yielded is each request's `state`."""
    votes = Counter[str]()
    async with rewind.connect_async(servers) as store:
        past = store.read_all(prefix=PREFIX)
        await count(past, votes)
        # Left from right to left: the subscription's end ends the task, which the group waits for.
        async with asyncio.TaskGroup() as tasks, store.subscribe(after=past.checkpoint, prefix=PREFIX) as live:
            yield {"store": store, "votes": votes, "counting": tasks.create_task(count(live, votes))}


async def vote(request: Request) -> JSONResponse:
    """Take a vote. It is on disk when this answers, and in the count a moment later."""
    choice = request.path_params["choice"]
    if choice not in CHOICES:
        return JSONResponse({"error": f"choose one of {', '.join(CHOICES)}"}, 404)
    store: rewind.AsyncStore = request.state.store
    try:
        result = await store.append(PREFIX + choice, NewEvent("Voted", b"{}"))
    except rewind.OutcomeUnknown:
        return JSONResponse({"error": "the vote may have been counted, or not"}, 504)
    except (rewind.Unavailable, rewind.Overloaded, rewind.StorageFull):
        return JSONResponse({"error": "the vote was not counted; try again"}, 503)
    return JSONResponse({choice: result.version}, 201)


async def show(request: Request) -> JSONResponse:
    """Tell the count, from memory."""
    if request.state.counting.done():
        return JSONResponse({"error": "votes are not counted any more; see the server's log"}, 503)
    return JSONResponse(request.state.votes)


def main() -> None:
    """Serve until interrupted."""
    parser = argparse.ArgumentParser(description="Take and count votes over HTTP.")
    parser.add_argument("--servers", default="127.0.0.1:7070", help="addresses of nodes, separated by commas")
    parser.add_argument("--port", type=int, default=8000, help="where to listen, on this machine only")
    options = parser.parse_args()

    routes = [Route("/votes", show), Route("/votes/{choice}", vote, methods=["POST"])]
    uvicorn.run(Starlette(routes=routes, lifespan=partial(lifespan, options.servers)), port=options.port)


if __name__ == "__main__":
    main()
