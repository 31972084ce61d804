"""Perform the steps of a script in threads, tasks and generators.

Blocks are real `with` statements, and the blocking client runs in plain functions, because a lock
may distinguish its callers by their frames.
"""

import asyncio
import contextvars
import inspect
import queue
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial

from kvorum import KvorumError
from tests.lock_model.comparison.script import BLOCKS, Step

PATIENCE = 30
EXIT = Step(-1, "exit")


class Actors:
    """The state of a running script. An error ends the script, so it need not stay consistent."""

    def __init__(self, kv, key, objects):
        self.kv = kv
        self.key = key
        self.objects = objects
        """The locks and targets, by the `subject` of a step."""
        self.entries = {}
        """The exits of the open entries, but not as bound methods (see `differences`)."""
        self.blocks = {}
        """The steps that opened the running blocks of each actor and generator, innermost last."""
        self.inboxes = {}
        self.generators = {}
        self.reply = None

    def perform(self, step):
        """Return the result of `step`, or raise its error."""
        blocks = self.blocks.setdefault(step.generator or step.actor, [])
        if step.action == "exit":
            blocks.pop()
        result = self.send(step)
        if step.action in BLOCKS:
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
            case "acquire_unless_held":
                return lock.held or lock.try_acquire()
            case "release_if_held":
                return lock.held and lock.release()
            case "release_if_owned":
                return lock.owned and lock.release()
            case "write":
                return self.kv.increment(self.key, 0, holding=lock)
            case "fence":
                return int(str(lock.fence).rpartition("-")[2])
            case "remaining":
                return lock.remaining > 0
            case "lost":
                return lock.lost.is_set()
        return getattr(lock, step.action)

    def fail(self, error):
        if not self.reply.done():  # the enclosing blocks may fail too
            self.reply.set_exception(error)


class Threads(Actors):
    VIAS = ("thread", "child", "executor", "to_thread")

    def __init__(self, kv, key, objects):
        super().__init__(kv, key, objects)
        self.executor = ThreadPoolExecutor(1)
        self.threads = []
        for name in "ab":
            self.spawn(name, contextvars.Context())

    def spawn(self, name, context):
        inbox = self.inboxes[name] = queue.SimpleQueue()
        self.threads.append(threading.Thread(target=context.run, args=(self.live, inbox)))
        self.threads[-1].start()

    def send(self, step):
        self.reply = Future()
        self.inboxes[step.actor].put(step)
        return self.reply.result(PATIENCE)

    def live(self, inbox):
        try:
            self.serve(inbox)
        except Exception as error:  # noqa: BLE001 - the result of the step
            self.fail(error)

    def serve(self, inbox):
        while (step := inbox.get()).action != "exit" or step.generator:
            result = None
            if step.generator:
                result = self.via(step.via, partial(self.resume, step))
            elif step.action == "with":
                with self.objects[step.subject] as self.objects[step.number]:
                    self.enclose(inbox)
            elif step.action == "decorated":
                self.objects[step.subject](self.enclose)(inbox)
            elif step.action == "spawn":
                self.spawn(step.number, contextvars.copy_context())
            else:
                result = self.via(step.via, partial(self.act, step))
            if not self.reply.done():
                self.reply.set_result(result)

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
        outcome = Future()

        def run():
            try:
                outcome.set_result(function())
            except Exception as error:  # noqa: BLE001 - raised in the actor
                outcome.set_exception(error)

        thread = threading.Thread(target=run)
        thread.start()
        thread.join()
        return outcome.result()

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
                result = self.act(step)
                continue
            with self.objects[step.subject] as self.objects[step.number]:
                while (step := (yield result)).action != "exit":
                    result = self.act(step)
            result = None

    def act(self, step):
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
        self.kv.close()
        for name, inbox in self.inboxes.items():
            for _ in range(len(self.blocks.get(name, ())) + 2):  # a block may be just starting
                inbox.put(EXIT)
        for thread in self.threads:
            thread.join()
        for generator in self.generators.values():
            with suppress(KvorumError):
                generator.close()
        self.executor.shutdown()


class Tasks(Actors):
    VIAS = ("task", "child", "wait_for", "shield")

    def __init__(self, kv, key, objects):
        super().__init__(kv, key, objects)
        self.loop = asyncio.new_event_loop()
        self.tasks = []
        for name in "ab":
            self.spawn(name, contextvars.Context())

    def spawn(self, name, context):
        inbox = self.inboxes[name] = asyncio.Queue()
        self.tasks.append(self.loop.create_task(self.live(inbox), context=context))

    def send(self, step):
        self.reply = self.loop.create_future()
        self.inboxes[step.actor].put_nowait(step)
        return self.loop.run_until_complete(asyncio.wait_for(self.reply, PATIENCE))

    async def live(self, inbox):
        try:
            await self.serve(inbox)
        except Exception as error:  # noqa: BLE001 - the result of the step
            self.fail(error)

    async def serve(self, inbox):
        while (step := await inbox.get()).action != "exit" or step.generator:
            result = None
            if step.generator:
                result = await self.via(step.via, self.resume(step))
            elif step.action == "with":
                async with self.objects[step.subject] as self.objects[step.number]:
                    await self.enclose(inbox)
            elif step.action == "decorated":
                await self.objects[step.subject](self.enclose)(inbox)
            elif step.action == "spawn":
                self.spawn(step.number, contextvars.copy_context())
            else:
                result = await self.via(step.via, self.act(step))
            self.reply.set_result(result)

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
                result = await self.act(step)
                continue
            async with self.objects[step.subject] as self.objects[step.number]:
                while (step := (yield result)).action != "exit":
                    result = await self.act(step)
            result = None

    async def act(self, step):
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
            result = self.call(step)
            return await result if inspect.isawaitable(result) else result
        self.entries[step.number] = lambda: manager.__aexit__(None, None, None)
        return None

    def close(self):
        async def close():
            await self.kv.close()
            for task in self.tasks:
                task.cancel()
            await asyncio.wait(self.tasks)
            for generator in self.generators.values():
                with suppress(KvorumError):
                    await generator.aclose()

        self.loop.run_until_complete(close())
        self.loop.close()
