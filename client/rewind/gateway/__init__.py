"""HTTP for other languages: `rewind gateway` serves the client's calls, and `rewind group push` posts events.

    server, connections   the listening socket, the limits of connections, and shutdown
    httptools_protocol    uvicorn's HTTP for the usual requests, and `h11_protocol` for all others
    application           routing, authentication and the size of requests, with `encodings` for their bodies
    routes, subscribing   one function for each route, with `queries` and `bodies` for their input
    polls/                consumer groups for workers that poll: the route, memberships and leases
    pages, memory         events on their way to slow callers, and the memory of all subscribers
    stores                the callers' connections to the cluster
    event_json, problems  the JSON forms of events and errors
    push, service         the member of a consumer group, and the service that it posts to
    admission             which of that member's requests may be in flight together

`openapi.json` describes the routes, and docs/develop/http.md is the manual. This module imports nothing, because `push`
must work without the extra `gateway`.
"""
