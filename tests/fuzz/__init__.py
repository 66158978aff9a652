"""Coverage-guided fuzzing of parsers that get data from strangers.

A target is a function of ``manager`` (or another module here) that parses bytes. It may raise a
SwarmError, but nothing else. ``python -m fuzz`` in ``tests`` runs one; see there.
``tests/unit/test_fuzz.py`` repeats all findings.
"""
