"""Plugins and helpers that control how pytest runs the tests."""
