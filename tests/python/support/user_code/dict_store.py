"""A `StagedStore` whose data is a dict."""

from unanimity.staged import StagedStore


class DictStore(StagedStore):
    def __init__(self, staging, values=None):
        self.values = {} if values is None else values
        super().__init__(staging)

    def read(self, key):
        return self.values.get(key)

    def write(self, key, value):
        self.values[key] = value

    def delete(self, key):
        self.values.pop(key, None)
