// Uses the server at the first argument with the Java client jetcd. It prints no revision or id.
import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.DeleteOption;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;

ByteSequence bytes(String text) {
    return ByteSequence.from(text, StandardCharsets.UTF_8);
}

void main(String[] arguments) throws Exception {
    try (var client = Client.builder().endpoints("http://" + arguments[0]).build()) {
        var kv = client.getKVClient();
        var leases = client.getLeaseClient();
        long first = kv.put(bytes("/app/a"), bytes("1")).get().getHeader().getRevision();
        var events = new LinkedBlockingQueue<String>();
        var fromFirst = WatchOption.builder().isPrefix(true).withRevision(first).withPrevKV(true).build();
        var watcher = client.getWatchClient().watch(bytes("/app/"), fromFirst, response -> {
            for (var event : response.getEvents()) {
                var key = event.getKeyValue().getKey();
                events.add(event.getEventType() + " " + key + " " + event.getPrevKV().getValue().size());
            }
        });
        kv.put(bytes("/app/b"), bytes("x".repeat(1_000_000))).get();
        for (var pair : kv.get(bytes("/app/"), GetOption.builder().isPrefix(true).build()).get().getKvs()) {
            IO.println(pair.getKey() + " " + pair.getValue().size() + " " + pair.getVersion());
        }
        var isOne = new Cmp(bytes("/app/a"), Cmp.Op.EQUAL, CmpTarget.value(bytes("1")));
        var putTwo = Op.put(bytes("/app/a"), bytes("2"), PutOption.DEFAULT);
        for (int attempt = 0; attempt < 2; attempt++) {
            IO.println(kv.txn().If(isOne).Then(putTwo).commit().get().isSucceeded());
        }

        long lease = leases.grant(600).get().getID();
        kv.put(bytes("/app/leased"), bytes("3"), PutOption.builder().withLeaseId(lease).build()).get();
        IO.println(leases.keepAliveOnce(lease).get().getTTL());
        var locks = client.getLockClient();
        locks.unlock(locks.lock(bytes("mutex"), lease).get().getKey()).get();
        var elections = client.getElectionClient();
        elections.campaign(bytes("vote"), lease, bytes("ann")).get();
        IO.println(elections.leader(bytes("vote")).get().getKv().getValue());
        leases.revoke(lease).get();
        IO.println(leases.keepAliveOnce(lease).handle((_, error) -> error.getMessage()).get());

        IO.println(kv.delete(bytes("/app/"), DeleteOption.builder().isPrefix(true).build()).get().getDeleted());
        for (int count = 0; count < 7; count++) {
            IO.println(events.take());
        }
        watcher.close();
    }
    IO.println("done");
    System.exit(0);
}
