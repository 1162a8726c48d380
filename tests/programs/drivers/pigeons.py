"""The driver for pigeons, which carry messages into a folder."""

from greenworker.broker.connection import open_kombu
from greenworker.broker.kombu.driver import KombuDriver


class PigeonDriver(KombuDriver):
    @staticmethod
    def open(url, connecting):
        folder = url.partition("://")[2]
        options = {"data_folder_in": folder, "data_folder_out": folder}
        return open_kombu(url, lambda: connecting.make_kombu("filesystem://", transport_options=options))


DRIVER = PigeonDriver
