"""etcd's Auth service on one node. tests/etcd/test_etcdctl.py compares it with etcd itself."""

from kvorum_proto import etcd_pb2 as pb
from kvorum_server.api.etcd import auth, grants
from kvorum_server.auth.accounts import CAPABILITIES
from tests.kit.local_etcd_api import failure, serving


def as_reported(expected):
    return expected.status.name, expected.message


async def role_named(served, name):
    return next(role for role in (await served.kv.accounts()).roles if role.name == name)


def grants_of(role):
    return [(one.key, one.range_end, one.read, one.write) for one in role.grants]


async def grant(served, role, kind, key, range_end=b""):
    permission = pb.Permission(permType=kind, key=key, range_end=range_end)
    await served.etcd.RoleGrantPermission(
        pb.AuthRoleGrantPermissionRequest(name=role, perm=permission)
    )


async def permissions(served, role):
    response = await served.etcd.RoleGet(pb.AuthRoleGetRequest(role=role))
    return [(one.key, one.range_end) for one in response.perm]


async def test_login_without_auth_reports_that_it_is_not_enabled(tmp_path):
    async with serving(tmp_path) as served:
        call = served.etcd.Authenticate(pb.AuthenticateRequest(name="ann", password="secret"))
        assert await failure(call) == as_reported(auth.NOT_ENABLED)
        before = await served.etcd.AuthStatus(pb.AuthStatusRequest())
        await served.etcd.RoleAdd(pb.AuthRoleAddRequest(name="team"))
        after = await served.etcd.AuthStatus(pb.AuthStatusRequest())
        assert not after.enabled
        assert after.authRevision > before.authRevision


async def test_root_role_has_and_keeps_all_permissions(tmp_path):
    async with serving(tmp_path) as served:
        await served.kv.add_user("ann")
        await served.etcd.UserGrantRole(pb.AuthUserGrantRoleRequest(user="ann", role="root"))
        await grant(served, "root", "READ", b"\0", b"\0")
        request = pb.AuthRoleRevokePermissionRequest(role="root", key=b"\0", range_end=b"\0")
        call = served.etcd.RoleRevokePermission(request)
        assert await failure(call) == as_reported(grants.INVALID_MANAGEMENT)
        root = await role_named(served, "root")
        assert grants_of(root) == [(b"\x01", b"\0", True, True)]
        assert set(root.capabilities) == set(CAPABILITIES)


async def test_existing_role_named_root_gains_no_permissions(tmp_path):
    async with serving(tmp_path) as served:
        await served.kv.add_role("root")
        await served.kv.grant("root", "a", read=True)
        before = await role_named(served, "root")
        await served.etcd.RoleAdd(pb.AuthRoleAddRequest(name="root"))
        assert await role_named(served, "root") == before


async def test_grants_are_stored_with_the_tag_and_shown_without_it(tmp_path):
    async with serving(tmp_path, etcd_tag="t", partitions=2) as served:
        await served.kv.add_role("team")
        await grant(served, "team", "READ", b"a")
        await grant(served, "team", "WRITE", b"b", b"c")
        await grant(served, "team", "READWRITE", b"x", b"\0")
        assert grants_of(await role_named(served, "team")) == [
            (b"{t}a", b"", True, False),
            (b"{t}b", b"{t}c", False, True),
            (b"{t}x", b"{t~", True, True),
        ]
        for outside in ("a", "{s}", "{u}"):
            await served.kv.grant("team", outside, read=True)
            await served.kv.grant("team", prefix=outside, read=True)
        assert await permissions(served, "team") == [(b"a", b""), (b"b", b"c"), (b"x", b"\0")]
        request = pb.AuthRoleRevokePermissionRequest(role="team", key=b"x", range_end=b"\0")
        await served.etcd.RoleRevokePermission(request)
        await served.kv.grant("team", prefix="{", read=True)
        assert await permissions(served, "team") == [(b"\0", b"\0"), (b"a", b""), (b"b", b"c")]


async def test_invalid_users_and_permissions_change_nothing(tmp_path):
    async with serving(tmp_path) as served:
        await served.kv.add_role("team")
        before = await served.kv.accounts()
        users = [
            ({"name": "ann", "hashedPassword": "JDJhJDEw"}, auth.HASHED_PASSWORD),
            ({"name": "ann"}, auth.INVALID_PASSWORD),
            ({"name": "ann", "password": "é" * 513}, auth.INVALID_PASSWORD),
            ({"password": "secret"}, auth.USER_EMPTY),
        ]
        for fields, expected in users:
            call = served.etcd.UserAdd(pb.AuthUserAddRequest(**fields))
            assert await failure(call) == as_reported(expected)
        request = pb.AuthUserAddRequest(name=" a", options={"no_password": True})
        assert "not a valid user name" in (await failure(served.etcd.UserAdd(request)))[1]
        call = served.etcd.RoleGrantPermission(pb.AuthRoleGrantPermissionRequest(name="team"))
        assert await failure(call) == as_reported(auth.PERMISSION_NOT_GIVEN)
        for key, end in ((b"", b""), (b"b", b"a"), (b"a", b"a")):
            call = grant(served, "team", "READ", key, end)
            assert await failure(call) == as_reported(grants.INVALID_MANAGEMENT)
        assert "not a permission type" in (await failure(grant(served, "team", 7, b"a")))[1]
        assert await served.kv.accounts() == before
