"""Requests to the published ports of lab hosts."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

from support.waiting import eventually


def answers(lab, host, path):
    url = f"http://{lab.state.require(host).address}:{path}"
    return lab.run(host, "wget", "-T10", "-t1", "-qO-", url).returncode == 0


@contextmanager
def no_failed_request(lab, host, path):
    done, results = Event(), []

    def request():
        while not done.wait(0.5):
            results.append(answers(lab, host, path))

    eventually(lambda: answers(lab, host, path), bool)
    with ThreadPoolExecutor(1) as pool:
        requests = pool.submit(request)
        try:
            yield
        finally:
            done.set()
    requests.result()
    assert set(results) == {True}, results
