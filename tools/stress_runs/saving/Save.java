import static java.nio.file.StandardCopyOption.*;

import java.io.RandomAccessFile;
import java.nio.file.*;

/** `java Save WAY SOURCE TARGET` saves a file in one of the ways that are usual in Java. */
class Save {
    public static void main(String[] words) throws Exception {
        Path source = Path.of(words[1]), target = Path.of(words[2]);
        byte[] content = Files.readAllBytes(source);
        switch (words[0]) {
            case "write" -> Files.write(target, content);
            case "copy" -> Files.copy(source, target, REPLACE_EXISTING, COPY_ATTRIBUTES);
            case "move" -> Files.move(
                    Files.write(Files.createTempFile(target.getParent(), null, null), content), target, ATOMIC_MOVE);
            case "channel" -> {
                try (var file = new RandomAccessFile(words[2], "rw"); var lock = file.getChannel().lock()) {
                    file.write(content);
                    file.setLength(content.length);
                }
            }
        }
    }
}
