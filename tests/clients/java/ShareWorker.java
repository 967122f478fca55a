import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/** members/share_worker.py for the Java client, which can also renew locks. */
public final class ShareWorker {
    private static final long RENEW_EVERY_MS = 200;

    private ShareWorker() {}

    public static void main(String[] arguments) throws InterruptedException {
        Map<String, Object> config = Map.of(
                "bootstrap.servers", arguments[0],
                "group.id", arguments[1],
                "share.acknowledgement.mode", "explicit",
                "share.acquire.mode", "record_limit",
                "max.poll.records", 20);
        long poisonEvery = Long.parseLong(arguments[3]);
        try (var consumer = new KafkaShareConsumer<>(config, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            consumer.subscribe(List.of(arguments[2]));
            long began = System.nanoTime();
            while (true) {
                long previous = began;
                began = System.nanoTime();
                var records = consumer.poll(Duration.ofMillis(100));
                if (records.isEmpty()) {
                    continue;
                }
                report("received", previous, records);
                records = work(consumer, records, Long.parseLong(arguments[4]));
                report("finished", System.nanoTime(), records);
                for (var record : records) {
                    boolean isPoison = record.offset() % poisonEvery == 0;
                    consumer.acknowledge(record, isPoison ? AcknowledgeType.RELEASE : AcknowledgeType.ACCEPT);
                }
                var results = consumer.commitSync();
                if (!results.isEmpty() && results.values().stream().allMatch(Optional::isEmpty)) {
                    report("confirmed", System.nanoTime(), records);
                } else {
                    System.err.println(results);
                }
            }
        }
    }

    /** Holds the records for that long. A poll returns the renewed ones again. */
    private static ConsumerRecords<byte[], byte[]> work(KafkaShareConsumer<byte[], byte[]> consumer,
            ConsumerRecords<byte[], byte[]> records, long workMs) throws InterruptedException {
        for (; workMs > RENEW_EVERY_MS; workMs -= RENEW_EVERY_MS) {
            Thread.sleep(RENEW_EVERY_MS);
            records.forEach(record -> consumer.acknowledge(record, AcknowledgeType.RENEW));
            consumer.commitSync();
            do {
                records = consumer.poll(Duration.ofMillis(100));
            } while (records.isEmpty());
        }
        Thread.sleep(workMs);
        return records;
    }

    private static void report(String event, long at, ConsumerRecords<byte[], byte[]> records) {
        ObjectNode line = Json.object().put("event", event).put("at", at);
        ArrayNode rows = line.putArray("records");
        records.forEach(record -> rows.addArray().add(record.offset()).add(record.deliveryCount().orElseThrow()));
        Json.print(line);
    }
}
