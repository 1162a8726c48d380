"""Utilities that know nothing about tasks or brokers: time, units, threads, stacks, memory and cgroups."""
