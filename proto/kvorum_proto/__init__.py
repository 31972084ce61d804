"""The protobuf messages and services of kvorum, and the code that clients and nodes share.

The ``.proto`` files are the interface for other languages and are included in the distribution.
``make proto`` generates the ``*_pb2`` modules, which are checked in so that installation needs no
compiler; ``make check`` verifies that they are current. This package imports no other kvorum
package.
"""
