import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.Socket;
import java.util.Arrays;
import java.util.HashMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.LockSupport;
import java.util.stream.Collectors;
import java.util.stream.LongStream;
import org.redisson.Redisson;
import org.redisson.api.RBucket;
import org.redisson.api.RLock;
import org.redisson.api.RedissonClient;
import org.redisson.client.codec.LongCodec;
import org.redisson.config.Config;

/**
 * The Redisson worker. See protocol.rs for the protocol.
 *
 * <p>All workers share one JVM so that it only has to warm up once. Each line on standard input
 * holds the arguments of a new client, which gets its own connections and one thread per port.
 */
public final class Worker {
    /** Matches the default TTL of Redisson's locks and of leasehold. */
    private static final long PERMIT_LEASE_SECONDS = 30;
    private static final int NESTING_DEPTH = 3;

    private final int port;
    private final boolean fair;
    private final RedissonClient client;
    /** The number of threads that still use the client. The last one shuts it down. */
    private final AtomicInteger running;
    /** The last semaphore whose permits this worker has set. */
    private String initializedSemaphore;
    private Guard held;
    private LongStream.Builder samples;

    private interface Guard {
        void unlock();
    }

    private Worker(int port, boolean fair, RedissonClient client, AtomicInteger running) {
        this.port = port;
        this.fair = fair;
        this.client = client;
        this.running = running;
    }

    public static void main(String[] args) {
        new BufferedReader(new InputStreamReader(System.in))
                .lines()
                .forEach(line -> start(line.split(" ")));
        System.exit(0);
    }

    private static void start(String[] args) {
        boolean fair = args[1].equals("redisson-fair");
        String[] ports = args[0].split(",");
        boolean shared = ports.length > 1;
        var client = connect(args[2], shared);
        var running = new AtomicInteger(ports.length);
        for (String port : ports) {
            new Thread(new Worker(Integer.parseInt(port), fair, client, running)::serve).start();
        }
    }

    private static RedissonClient connect(String url, boolean shared) {
        Config config = new Config();
        config.setCheckLockSyncedSlaves(false);
        var server = config.useSingleServer().setAddress(url.replaceAll("/$", ""));
        if (!shared) {
            // The default pools (32 event loops, 24 connections) are oversized for one thread.
            config.setNettyThreads(1).setThreads(1);
            server.setConnectionMinimumIdleSize(2);
        }
        return Redisson.create(config);
    }

    private void serve() {
        try (var harness = new Socket("127.0.0.1", port)) {
            harness.setTcpNoDelay(true);
            var in = new BufferedReader(new InputStreamReader(harness.getInputStream()));
            var out = harness.getOutputStream();
            try {
                for (String line; (line = in.readLine()) != null; ) {
                    out.write((execute(line.split(" ")) + "\n").getBytes());
                }
            } catch (RuntimeException error) {
                out.write(("error " + error + "\n").getBytes());
                throw error;
            }
        } catch (IOException error) {
            error.printStackTrace();
        } finally {
            if (running.decrementAndGet() == 0) {
                client.shutdown();
            }
        }
    }

    private String execute(String[] words) {
        switch (words[0]) {
            case "lock":
                held = acquire(words[1]);
                return Long.toString(System.nanoTime());
            case "unlock":
                long releasing = System.nanoTime();
                held.unlock();
                return Long.toString(releasing);
            case "run":
                long[] holds = Arrays.stream(words).skip(4).mapToLong(Long::parseLong).toArray();
                run(words[1].split(","), Long.parseLong(words[2]), Long.parseLong(words[3]), holds);
                return "";
            case "samples":
                return samples.build().mapToObj(Long::toString).collect(Collectors.joining(" "));
            default:
                throw new IllegalArgumentException("unknown command: " + words[0]);
        }
    }

    private void run(String[] names, long end, long pause, long[] holds) {
        samples = LongStream.builder();
        for (int i = 0; i == 0 || System.nanoTime() < end; i++) {
            String name = names[i % names.length];
            String lockName = name.endsWith(":") ? name + i : name;
            long started = System.nanoTime();
            Guard guard = acquire(lockName);
            long acquired = System.nanoTime();
            sleep(holds[i % holds.length]);
            long releasing = System.nanoTime();
            guard.unlock();
            samples.add(started).add(acquired).add(releasing).add(System.nanoTime());
            sleep(pause);
        }
    }

    /** See target.rs for the syntax. */
    private Guard acquire(String target) {
        String[] parts = target.split("/");
        if (parts.length == 1) {
            return lock(mutex(target));
        }
        String name = parts[1];
        switch (parts[0]) {
            case "permit":
                return acquirePermit(name, Integer.parseInt(parts[2]));
            case "read":
                return lock(client.getReadWriteLock(name).readLock());
            case "write":
                return lock(client.getReadWriteLock(name).writeLock());
            case "set":
                return lockAll(Arrays.copyOfRange(parts, 1, parts.length));
            case "transfer":
                return lockForTransfer(Arrays.copyOfRange(parts, 1, parts.length));
            case "sale":
                return lockForSale(name);
            case "nested":
                return lockNested(mutex(name));
            default:
                throw new IllegalArgumentException("unknown target: " + target);
        }
    }

    private Guard acquirePermit(String name, int permits) {
        var semaphore = client.getPermitExpirableSemaphore(name);
        if (!name.equals(initializedSemaphore)) {
            semaphore.trySetPermits(permits);
            initializedSemaphore = name;
        }
        try {
            String permit = semaphore.acquire(PERMIT_LEASE_SECONDS, TimeUnit.SECONDS);
            return () -> semaphore.release(permit);
        } catch (InterruptedException error) {
            throw new IllegalStateException(error);
        }
    }

    private Guard lockForSale(String item) {
        Guard guard = lock(mutex(item));
        return () -> {
            RBucket<Long> count = client.getBucket("stock:" + item, LongCodec.INSTANCE);
            count.set(count.get() - 1);
            guard.unlock();
        };
    }

    private Guard lockAll(String[] names) {
        var members = Arrays.stream(names).map(this::mutex);
        return lock(client.getMultiLock(members.toArray(RLock[]::new)));
    }

    private Guard lockForTransfer(String[] accounts) {
        Guard guard = lockAll(accounts);
        return () -> {
            var keys = Arrays.stream(accounts).map(name -> "stock:" + name).toArray(String[]::new);
            var buckets = client.getBuckets(LongCodec.INSTANCE);
            var balances = new HashMap<String, Long>(buckets.get(keys));
            balances.replaceAll((key, balance) -> balance + 1);
            balances.merge(keys[0], (long) -keys.length, Long::sum);
            buckets.set(balances);
            guard.unlock();
        };
    }

    private static Guard lock(RLock lock) {
        lock.lock();
        return lock::unlock;
    }

    private static Guard lockNested(RLock lock) {
        for (int i = 0; i < NESTING_DEPTH; i++) {
            lock.lock();
        }
        return () -> {
            for (int i = 0; i < NESTING_DEPTH; i++) {
                lock.unlock();
            }
        };
    }

    private RLock mutex(String name) {
        return fair ? client.getFairLock(name) : client.getLock(name);
    }

    /** Avoids Thread.sleep, which rounds to milliseconds before Java 21. */
    private static void sleep(long nanos) {
        for (long end = System.nanoTime() + nanos; nanos > 0; nanos = end - System.nanoTime()) {
            LockSupport.parkNanos(nanos);
        }
    }
}
