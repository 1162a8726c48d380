"""The Worker blueprint: the parts that start once and outlive every broker connection."""
