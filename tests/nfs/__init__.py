"""A whole job on the Linux kernel's NFS server and client, under User-Mode Linux."""
