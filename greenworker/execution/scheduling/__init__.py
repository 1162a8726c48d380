"""Decides when and where each task starts. ``scheduler`` is the place to begin reading."""
