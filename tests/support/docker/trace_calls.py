"""Runs ``MODULE.main()``, and writes the functions that any thread has called to a JSON file.

Usage: ``python trace_calls.py FILE MODULE [ARGUMENT...]``
"""

import importlib
import json
import sys
import threading
from pathlib import Path

if __name__ == "__main__":
    _, output, name, *arguments = sys.argv
    main = importlib.import_module(name).main
    sys.argv = [name, *arguments]
    called = set()

    def note(frame, *_):
        called.add(frame.f_code)

    threading.settrace(note)
    sys.settrace(note)
    status = main()
    sys.settrace(None)
    Path(output).write_text(json.dumps([(code.co_filename, code.co_qualname) for code in called]))
    sys.exit(status)
