"""The protocol of etcd v3: messages, method paths, conversion to and from them, translation of errors."""
