// A service that watches, writes and renews leases with jetcd until stdin closes, and then prints its findings.
// The arguments are the members' URLs, the directory of the certificates, ann's password, and a lease's TTL.
import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.ClientBuilder;
import io.etcd.jetcd.options.LeaseOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.support.Observers;

static final int WATCHERS = 20; // more calls than a connection may make before it logs in
static final int WRITERS = 4;

final AtomicInteger putCount = new AtomicInteger();
volatile boolean isStopping;

ByteSequence bytes(String text) {
    return ByteSequence.from(text, StandardCharsets.UTF_8);
}

ClientBuilder builder(String urls) {
    return Client.builder().endpoints(urls.split(",")).authority("localhost");
}

Client withPassword(String urls, String files, String password) throws Exception {
    var builder = builder(urls).sslContext(tls -> tls.trustManager(new File(files, "node.crt")));
    return builder.user(bytes("ann")).password(bytes(password)).build();
}

Client withCertificate(String urls, String files) throws Exception {
    return builder(urls)
        .sslContext(tls -> tls
            .trustManager(new File(files, "node.crt"))
            .keyManager(new File(files, "app.crt"), new File(files, "app.key")))
        .build();
}

long renewedLease(Client client, long ttl) throws Exception {
    long lease = client.getLeaseClient().grant(ttl).get().getID();
    client.getLeaseClient().keepAlive(lease, Observers.observer(_ -> {}));
    return lease;
}

boolean exists(Client client, long lease) throws Exception {
    return client.getLeaseClient().timeToLive(lease, LeaseOption.DEFAULT).get().getTTL() >= 0;
}

/** Starts a watcher, and returns the keys that it has seen. */
Set<ByteSequence> watch(Client client) throws Exception {
    Set<ByteSequence> keys = ConcurrentHashMap.newKeySet();
    var created = new CountDownLatch(1);
    var options = WatchOption.builder().isPrefix(true).withCreateNotify(true).build();
    client.getWatchClient().watch(bytes("app/"), options, response -> {
        created.countDown();
        response.getEvents().forEach(event -> keys.add(event.getKeyValue().getKey()));
    });
    created.await();
    return keys;
}

void write(Client client) {
    while (!isStopping) {
        try {
            client.getKVClient().put(bytes("app/" + putCount.incrementAndGet()), bytes("")).get();
            Thread.sleep(200);
        } catch (ExecutionException | InterruptedException error) {
            IO.println("a put has failed: " + error.getMessage());
        }
    }
}

void main(String[] arguments) throws Exception {
    var urls = arguments[0];
    var files = arguments[1];
    var password = arguments[2];
    long ttl = Long.parseLong(arguments[3]);
    var certified = withCertificate(urls, files);
    var watching = withPassword(urls, files, password);
    var watchedKeys = new ArrayList<Set<ByteSequence>>();
    for (int count = 0; count < WATCHERS; count++) {
        watchedKeys.add(watch(watching));
    }
    long lastingLease = renewedLease(certified, ttl);
    long endingLease = renewedLease(withPassword(urls, files, password), ttl);
    var writers = Stream.generate(() -> Thread.ofPlatform().start(() -> write(certified))).limit(WRITERS).toList();
    IO.println("working");

    System.in.read();
    isStopping = true;
    for (var writer : writers) {
        writer.join();
    }
    Predicate<Set<ByteSequence>> isBehind = keys -> keys.size() < putCount.get();
    for (int seconds = 0; seconds < 30 && watchedKeys.stream().anyMatch(isBehind); seconds++) {
        Thread.sleep(1000);
    }
    watchedKeys.stream().filter(isBehind).forEach(keys ->
        IO.println("a watcher has seen " + keys.size() + " of " + putCount + " keys"));
    if (!exists(certified, lastingLease)) {
        IO.println("the lease of the client with a certificate has expired");
    }
    if (exists(certified, endingLease)) {
        IO.println("an expired token has renewed its lease");
    }
    System.exit(0);
}
