"""Independent calls run together, up to a limit, and keep their own errors."""

import signal
import threading

import pytest

from swarm.errors import NotFoundError
from swarmctl.cli.at_once import MAX_CALLS, AtOnce


def test_calls_are_under_way_together_up_to_the_limit():
    barrier = threading.Barrier(MAX_CALLS, timeout=60)

    def call():
        barrier.wait()
        return threading.current_thread()

    with AtOnce() as calls:
        futures = [calls.add(call) for _ in range(2 * MAX_CALLS)]
    assert len({future.result() for future in futures}) == MAX_CALLS


def test_an_error_belongs_to_its_call():
    def fail():
        raise NotFoundError("gone")

    with AtOnce() as calls:
        futures = [calls.add(fail), calls.add([].pop), calls.add(int, "ff", base=16)]
    assert [type(future.exception(0)) for future in futures[:2]] == [NotFoundError, IndexError]
    assert futures[2].result(0) == 255


def test_ctrl_c_does_not_wait_for_a_call(request):
    # A command in the background inherits an ignored SIGINT.
    inherited = signal.signal(signal.SIGINT, signal.default_int_handler)
    request.addfinalizer(lambda: signal.signal(signal.SIGINT, inherited))
    is_over = threading.Event()

    def hang():
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        is_over.wait(60)

    calls = AtOnce()
    future = calls.add(hang)
    with pytest.raises(KeyboardInterrupt), calls:
        pass
    assert not future.done()
    is_over.set()
