#!/bin/sh
# The example's load: gets, write-behind puts and locks on each node. Usage: load.sh SECONDS NODE...
#
# Requests fail while a node or the origin is stopped. The commands print why, and the load goes on.
set -u

seconds=${1:?usage: load.sh SECONDS NODE...}
shift
end=$(($(date +%s) + seconds))

running() {
    [ "$(date +%s)" -lt "$end" ]
}

# gets NODE GROUP KEYS RATE
gets() {
    while running; do
        larder bench --node "$1" --group "$2" --keys "$3" --rate "$4" --concurrency 16 --duration 10s >/dev/null || sleep 1
    done
}

# writes NODE
writes() {
    count=0
    while running; do
        count=$((count + 1))
        larder lock --node "$1" "cart-$((count % 5))" -- \
            larder set --node "$1" carts "key:$((count % 200))" "$count items" >/dev/null
        sleep 0.2
    done
}

for node; do
    gets "$node" users 10000 300 &
    gets "$node" thumbnails 5000 60 &
    gets "$node" carts 200 20 &
    writes "$node" &
done
wait
