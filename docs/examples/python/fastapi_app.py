"""A FastAPI application that registers as "web" and picks an instance of "db" for each request.

Run with: UVICORN_PORT=8080 uvicorn fastapi_app:app
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException, Request

from discovery.client import AsyncClient, NoInstances

PORT = int(os.environ.get("UVICORN_PORT", "8000"))
CHECK = {"type": "tcp", "port": PORT, "interval": 1}


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    # Uvicorn listens only after this startup. With the check, the instance is not ready until the port is open.
    async with (
        AsyncClient() as client,
        client.watch("db") as app.state.databases,
        client.register("web", port=PORT, ttl=10, status="not_ready", checks=[CHECK]),
    ):
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/")
async def database(request: Request) -> dict[str, str]:
    try:
        return {"db": request.app.state.databases.pick().endpoint()}
    except NoInstances as error:
        raise HTTPException(503, str(error)) from error
