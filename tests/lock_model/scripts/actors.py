"""Perform the steps of a script in threads, tasks and generators.

Blocks are real `with` statements, and the blocking client runs in plain functions, because a lock
may distinguish its callers by their frames. The result of a step is its value or its error.
"""

import asyncio
import contextvars
import queue
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial

from kvorum import KvorumError, unfenced
from tests.lock_model.harness import PATIENCE
from tests.lock_model.runtimes import resolved, run_without_loop
from tests.lock_model.scripts.script import SCOPES, SKIPPED, Step

EXIT = Step(-1, "exit")


class Actors:
    def __init__(self, clients, objects):
        self.clients = clients
        """The client of the locks, and a second one."""
        self.objects = objects
        """The locks and targets, by the `subject` of a step."""
        self.entries = {}
        """The exits of the open entries."""
        self.blocks = {}
        """The steps that opened the running blocks of each actor and generator, innermost last."""
        self.inboxes = {}
        self.generators = {}
        self.reply = None

    def perform(self, step):
        blocks = self.blocks.setdefault(step.generator or step.actor, [])
        if step.action == "exit":
            blocks.pop()
        result = self.send(step)
        if step.action in SCOPES and result is None:
            blocks.append(step)
        return result

    def call(self, step):
        """Make a call that does not depend on the type of client. The result may be awaitable."""
        if step.action == "close":
            return self.entries.pop(step.subject)()
        lock = self.objects[step.subject]
        match step.action:
            case "acquire" | "try_acquire" | "release":
                return getattr(lock, step.action)()
            case "release_token":
                return lock.release(step.argument)
            case "acquire_unless_held":
                return SKIPPED if lock.held else lock.try_acquire()
            case "release_if_held":
                return lock.release() if lock.held else SKIPPED
            case "release_if_owned":
                return lock.release() if lock.owned else SKIPPED
            case "fence":
                return int(str(lock.fence).rpartition("-")[2])
            case "remaining":
                return lock.remaining > 0
            case "lost":
                return lock.lost.is_set()
        return getattr(lock, step.action)

    async def write(self, step):
        options = {} if step.subject is None else {"holding": self.objects[step.subject]}
        await step.argument.run(self.clients, **options)


class Threads(Actors):
    VIAS = ("thread", "child", "executor", "to_thread")

    def __init__(self, clients, objects):
        super().__init__(clients, objects)
        self.executor = ThreadPoolExecutor(1)
        self.threads = []
        for name in "ab":
            self.spawn(name, contextvars.Context())

    def spawn(self, name, context):
        inbox = self.inboxes[name] = queue.SimpleQueue()
        self.threads.append(threading.Thread(target=context.run, args=(self.serve, inbox)))
        self.threads[-1].start()

    def send(self, step):
        self.reply = Future()
        self.inboxes[step.actor].put(step)
        return self.reply.result(PATIENCE)

    def serve(self, inbox):
        while (step := inbox.get()).action != "exit" or step.generator:
            try:
                result = self.dispatch(step, inbox)
            except Exception as error:  # noqa: BLE001 - the result of the step
                result = error
            if not self.reply.done():
                self.reply.set_result(result)

    def dispatch(self, step, inbox):
        if step.generator:
            return self.via(step.via, partial(self.resume, step))
        match step.action:
            case "with":
                with self.objects[step.subject] as self.objects[step.number]:
                    self.enclose(inbox)
            case "with_manager":
                with self.manager(step):
                    self.enclose(inbox)
            case "decorated":
                self.objects[step.subject](self.enclose)(inbox)
            case "unfenced":
                with unfenced():
                    self.enclose(inbox)
            case "spawn":
                self.spawn(step.number, contextvars.copy_context())
            case _:
                return self.via(step.via, partial(self.act, step))
        return None

    @contextmanager
    def manager(self, step):
        with self.objects[step.subject] as self.objects[step.number]:
            yield

    def enclose(self, inbox):
        self.reply.set_result(None)
        self.serve(inbox)

    def via(self, way, function):
        if way == "direct":
            return function()
        if way in ("child", "to_thread"):
            function = partial(contextvars.copy_context().run, function)
        if way in ("executor", "to_thread"):
            return self.executor.submit(function).result()
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(function).result()

    def resume(self, step):
        if step.generator not in self.generators:
            self.generators[step.generator] = self.generate()
            next(self.generators[step.generator])
        return self.generators[step.generator].send(step)

    def generate(self):
        result = None
        while True:
            step = yield result
            result = None
            if step.action != "with":
                result = self.attempt(step)
                continue
            try:
                with self.objects[step.subject] as self.objects[step.number]:
                    while (step := (yield result)).action != "exit":
                        result = self.attempt(step)
                result = None
            except KvorumError as error:
                if step.action not in ("with", "exit"):  # the generator is being closed
                    return
                result = error

    def attempt(self, step):
        try:
            return self.act(step)
        except Exception as error:  # noqa: BLE001 - the result of the step
            return error

    def act(self, step):
        if step.action == "write":
            return run_without_loop(self.write, step)
        if step.action == "with_in_helper":
            with self.objects[step.subject] as target:
                return self.objects[step.subject].token == target.token
        if step.action == "enter_context":
            manager = ExitStack()
            self.objects[step.number] = manager.enter_context(self.objects[step.subject])
        elif step.action == "__enter__":
            manager = self.objects[step.subject]
            self.objects[step.number] = manager.__enter__()
        else:
            return self.call(step)
        self.entries[step.number] = lambda: manager.__exit__(None, None, None)
        return None

    def close(self):
        for client in self.clients:
            client.close()
        for name, inbox in self.inboxes.items():
            for _ in range(len(self.blocks.get(name, ())) + 2):  # a block may be just starting
                inbox.put(EXIT)
        for thread in self.threads:
            thread.join()
        for generator in self.generators.values():
            with suppress(RuntimeError):  # it has yielded the error of its exit
                generator.close()
        self.executor.shutdown()


class Tasks(Actors):
    VIAS = ("task", "child", "wait_for", "shield")

    def __init__(self, clients, objects):
        super().__init__(clients, objects)
        self.loop = asyncio.new_event_loop()
        self.tasks = []
        for name in "ab":
            self.spawn(name, contextvars.Context())

    def spawn(self, name, context):
        inbox = self.inboxes[name] = asyncio.Queue()
        self.tasks.append(self.loop.create_task(self.serve(inbox), context=context))

    def send(self, step):
        self.reply = self.loop.create_future()
        self.inboxes[step.actor].put_nowait(step)
        return self.loop.run_until_complete(asyncio.wait_for(self.reply, PATIENCE))

    async def serve(self, inbox):
        while (step := await inbox.get()).action != "exit" or step.generator:
            try:
                result = await self.dispatch(step, inbox)
            except Exception as error:  # noqa: BLE001 - the result of the step
                result = error
            if not self.reply.done():
                self.reply.set_result(result)

    async def dispatch(self, step, inbox):
        if step.generator:
            return await self.via(step.via, self.resume(step))
        match step.action:
            case "with":
                async with self.objects[step.subject] as self.objects[step.number]:
                    await self.enclose(inbox)
            case "with_manager":
                async with self.manager(step):
                    await self.enclose(inbox)
            case "decorated":
                await self.objects[step.subject](self.enclose)(inbox)
            case "unfenced":
                with unfenced():
                    await self.enclose(inbox)
            case "spawn":
                self.spawn(step.number, contextvars.copy_context())
            case _:
                return await self.via(step.via, self.act(step))
        return None

    @asynccontextmanager
    async def manager(self, step):
        async with self.objects[step.subject] as self.objects[step.number]:
            yield

    async def enclose(self, inbox):
        self.reply.set_result(None)
        await self.serve(inbox)

    def via(self, way, coroutine):
        match way:
            case "task":
                return asyncio.create_task(coroutine, context=contextvars.Context())
            case "child":
                return asyncio.create_task(coroutine)
            case "wait_for":
                return asyncio.wait_for(coroutine, PATIENCE)
            case "shield":
                return asyncio.shield(coroutine)
        return coroutine

    async def resume(self, step):
        if step.generator not in self.generators:
            self.generators[step.generator] = self.generate()
            await anext(self.generators[step.generator])
        return await self.generators[step.generator].asend(step)

    async def generate(self):
        result = None
        while True:
            step = yield result
            result = None
            if step.action != "with":
                result = await self.attempt(step)
                continue
            try:
                async with self.objects[step.subject] as self.objects[step.number]:
                    while (step := (yield result)).action != "exit":
                        result = await self.attempt(step)
                result = None
            except KvorumError as error:
                if step.action not in ("with", "exit"):  # the generator is being closed
                    return
                result = error

    async def attempt(self, step):
        try:
            return await self.act(step)
        except Exception as error:  # noqa: BLE001 - the result of the step
            return error

    async def act(self, step):
        if step.action == "write":
            return await self.write(step)
        if step.action == "with_in_helper":
            async with self.objects[step.subject] as target:
                return self.objects[step.subject].token == target.token
        if step.action == "enter_context":
            manager = AsyncExitStack()
            lock = self.objects[step.subject]
            self.objects[step.number] = await manager.enter_async_context(lock)
        elif step.action == "__enter__":
            manager = self.objects[step.subject]
            self.objects[step.number] = await manager.__aenter__()
        else:
            return await resolved(self.call(step))
        self.entries[step.number] = lambda: manager.__aexit__(None, None, None)
        return None

    def close(self):
        async def close():
            for client in self.clients:
                await client.close()
            for task in self.tasks:
                task.cancel()
            await asyncio.wait(self.tasks)
            for generator in self.generators.values():
                with suppress(RuntimeError):  # it has yielded the error of its exit
                    await generator.aclose()

        self.loop.run_until_complete(close())
        self.loop.close()
