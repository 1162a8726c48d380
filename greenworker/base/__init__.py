"""Utilities that know nothing about tasks or brokers: time, units, threads, records, memory and cgroups."""
