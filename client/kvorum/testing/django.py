"""A test runner for Django. Set `TEST_RUNNER = "kvorum.testing.django.Runner"`."""

# Django has no type annotations, and kvorum does not depend on it.
# mypy: disable-error-code="import-not-found, import-untyped, misc"

from typing import Any

from django.test.runner import DiscoverRunner, ParallelTestSuite

from kvorum.testing._shared_node import redirect_clients

__all__ = ["Runner"]


class _ParallelSuite(ParallelTestSuite):
    def init_worker(*args: Any, **kwargs: Any) -> None:  # Django calls this without an instance
        redirect_clients()
        ParallelTestSuite.init_worker(*args, **kwargs)


class Runner(DiscoverRunner):
    """Django's test runner, which first calls `redirect_clients` in each test process."""

    parallel_test_suite = _ParallelSuite

    def setup_test_environment(self, **kwargs: Any) -> None:
        """Start the test node, and then set up Django's test environment."""
        redirect_clients()
        super().setup_test_environment(**kwargs)
