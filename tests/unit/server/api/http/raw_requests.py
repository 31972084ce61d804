"""Send HTTP requests as raw bytes."""

import asyncio
import socket


async def ask(
    address: str, request: str, *, chunk_bytes: int = 4096
) -> tuple[int, dict[str, str], str]:
    """Send a raw request in chunks of `chunk_bytes` bytes; return status, headers and body."""
    host, port = address.rsplit(":", 1)
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    data = f"{request}\r\nHost: {address}\r\nConnection: close\r\n\r\n".encode()
    for begin in range(0, len(data), chunk_bytes):
        writer.write(data[begin : begin + chunk_bytes])
        await writer.drain()
    answer = (await reader.read()).decode()
    writer.close()
    head, _, body = answer.partition("\r\n\r\n")
    status, *headers = head.split("\r\n")
    return int(status.split()[1]), dict(line.split(": ", 1) for line in headers), body
