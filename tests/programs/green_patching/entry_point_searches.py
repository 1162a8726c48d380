from importlib import metadata

from greenworker.green.patching import patch

searches = []
search = metadata.entry_points


def record_search(**selection):
    searches.append(selection)
    return search(**selection)


metadata.entry_points = record_search
patch("gevent")
print(len(searches))
