import java.util.List;
import java.util.Map;
import java.util.Scanner;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.common.acl.*;
import org.apache.kafka.common.resource.*;

/**
 * Manages users and ACLs of the secured test broker, whose jars do not include Kafka's command-line tools.
 *
 * <p>Arguments: the mutual TLS listener and the certificate directory. Commands, on standard input:
 *
 * <pre>
 * user NAME PASSWORD
 * grant|revoke USER OPERATION TOPIC|GROUP NAME    (a trailing * makes NAME a prefix)
 * </pre>
 */
public class KafkaAdmin {
    public static void main(String[] arguments) throws Exception {
        Map<String, Object> config = Map.of(
                "bootstrap.servers", arguments[0],
                "security.protocol", "SSL",
                "ssl.keystore.type", "PEM",
                "ssl.keystore.location", arguments[1] + "/keystore.pem",
                "ssl.truststore.type", "PEM",
                "ssl.truststore.location", arguments[1] + "/ca.pem");
        try (var admin = Admin.create(config); var input = new Scanner(System.in)) {
            while (input.hasNext()) {
                var command = input.next();
                switch (command) {
                    case "user" -> createUser(admin, input.next(), input.next());
                    case "grant" -> admin.createAcls(List.of(readAcl(input))).all().get();
                    case "revoke" -> admin.deleteAcls(List.of(readAcl(input).toFilter())).all().get();
                    default -> throw new IllegalArgumentException("unknown command: " + command);
                }
            }
        }
    }

    private static void createUser(Admin admin, String name, String password) throws Exception {
        for (var mechanism : List.of(ScramMechanism.SCRAM_SHA_256, ScramMechanism.SCRAM_SHA_512)) {
            var credential = new UserScramCredentialUpsertion(name, new ScramCredentialInfo(mechanism, 4096), password);
            admin.alterUserScramCredentials(List.of(credential)).all().get();
        }
    }

    private static AclBinding readAcl(Scanner input) {
        var entry = new AccessControlEntry("User:" + input.next(), "*", AclOperation.valueOf(input.next()), AclPermissionType.ALLOW);
        var type = ResourceType.valueOf(input.next());
        var name = input.next();
        var pattern = name.endsWith("*") ? PatternType.PREFIXED : PatternType.LITERAL;
        return new AclBinding(new ResourcePattern(type, name.replace("*", ""), pattern), entry);
    }
}
