"""The state machine of a partition: a multi-version key-value map with sessions, leases,
transactions and watches.

Start at ``machine``. ``rows`` describes the stored format and defines its terms, such as *version*
and *event*. Throughout the package, `arm` is the name of the field that is set in a protobuf
``oneof``, such as "put".
"""
