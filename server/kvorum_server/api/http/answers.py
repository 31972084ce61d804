"""Security headers for responses to browsers, and JSON error responses."""

from typing import NoReturn

from aiohttp import web

SECURITY_HEADERS = {
    "Content-Security-Policy": "default-src 'self'; frame-ancestors 'none'; base-uri 'none'; "
    "form-action 'none'",
    "Cache-Control": "no-cache",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


def raise_http_error(status: int, reason: str) -> NoReturn:
    kinds = {
        400: web.HTTPBadRequest,
        401: web.HTTPUnauthorized,
        403: web.HTTPForbidden,
        409: web.HTTPConflict,
        415: web.HTTPUnsupportedMediaType,
        503: web.HTTPServiceUnavailable,
        504: web.HTTPGatewayTimeout,
    }
    body = web.json_response({"error": reason}).text
    raise kinds[status](text=body, content_type="application/json", headers=SECURITY_HEADERS)
