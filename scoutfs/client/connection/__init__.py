"""A node's connection to the server: discovery, greeting, requests and farewell.

The modules:

    client              entry point: connects, greets, reconnects and says farewell
    discovery, search   finding the server on the metadata device, or without it
    belonging           checks that the node and its devices belong to the running cluster
    requests            unanswered requests to the server
    conversation        the interface to the node's locks and transactions
    renewals            renewal of the lease
    file_locks          flock and fcntl locks
    proofs              reports of earlier nodes on this host that are provably dead
    server_wait         how long the node has been without a server, and why
"""
