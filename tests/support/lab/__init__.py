"""Labs of real daemons, and the clients and workloads that tests run on them."""
