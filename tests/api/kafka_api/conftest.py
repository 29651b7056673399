import pytest

pytest.register_assert_rewrite("kafka_api")

from kafka_api.libraries import LIBRARIES  # noqa: E402
from kafka_api.wire import connect  # noqa: E402


@pytest.fixture
def broker(shared):
    """A connection to nyc."""
    with connect(shared) as connection:
        yield connection


@pytest.fixture(params=list(LIBRARIES))
def library(request):
    return request.param
