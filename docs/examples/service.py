"""A FastAPI service with live configuration, service registration and a leader-only job."""

import asyncio
import os
import socket
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request

from kvorum import JSON, AsyncClient

NAME = f"{socket.gethostname()}:{os.getpid()}"


@asynccontextmanager
async def lifespan(app):
    async with (
        AsyncClient() as kv,
        kv.typed(JSON).view(key="config") as config,  # a local copy that stays up to date
        kv.party("web").join(NAME),  # listed until this process stops or crashes
        asyncio.TaskGroup() as tasks,
    ):

        async def report(leadership):  # runs in one instance at a time
            while True:
                instances = len(await kv.party("web").members())
                summary = {"by": NAME, "instances": instances}
                await kv.typed(JSON).put("report", summary)
                await asyncio.sleep(10)

        job = tasks.create_task(kv.run_as_leader("reporter", report))
        yield {"kv": kv, "config": config}
        job.cancel()


app = FastAPI(lifespan=lifespan)


@app.get("/greeting")
async def greeting(request: Request):
    config = request.state.config.get("config")
    return config.value["greeting"] if config else "hello"


@app.get("/instances")
async def instances(request: Request):
    return [member.value.decode() for member in await request.state.kv.party("web").members()]
