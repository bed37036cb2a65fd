// A Spring Boot application that reads its settings from the KV store. Prints them at startup and on each change.

import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.context.event.ApplicationReadyEvent;
import org.springframework.cloud.context.environment.EnvironmentChangeEvent;
import org.springframework.context.event.EventListener;
import org.springframework.core.env.Environment;

@EnableAutoConfiguration
public class Orders {
    private final Environment settings;

    Orders(Environment settings) {
        this.settings = settings;
    }

    @EventListener({ApplicationReadyEvent.class, EnvironmentChangeEvent.class})
    void print() {
        System.out.println(settings.resolvePlaceholders("settings: ${greeting:none}, ${db.pool:none}"));
    }

    public static void main(String[] arguments) throws InterruptedException {
        SpringApplication.run(Orders.class, arguments);
        Thread.currentThread().join();
    }
}
