"""Replicas of the store, groups of managers, and etcd."""
